//! Estimates Kafka's load window, finds its causes, and gives advice.

pub(super) mod advice;
pub(super) mod analysis;
pub(super) mod broker_log;
pub(super) mod calibration;
pub(super) mod diagnosis;
pub(super) mod estimate;
