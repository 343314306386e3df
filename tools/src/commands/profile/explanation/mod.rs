//! Estimates Kafka's load window, finds its causes, and gives advice.
//!
//! `analysis` joins the parts. `estimate` applies the model to each broker, after `calibration` has scaled it to the loads in
//! a `broker_log`. `diagnosis` ranks the causes, and `advice` has the `action` for each.
//! `logged_load` finds a load in progress.

pub(super) mod action;
pub(super) mod advice;
pub(super) mod analysis;
pub(super) mod broker_log;
pub(super) mod calibration;
pub(super) mod diagnosis;
pub(super) mod estimate;
pub(super) mod logged_load;
