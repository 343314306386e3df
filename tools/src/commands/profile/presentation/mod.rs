//! Presents a profile as text, JSON, HTML and metrics.
//!
//! A `report` has the figures of one log, with its `content`, each `partition`, and the one that finished `last`.
//! A `verdict` sums up each report, and `summary` joins the verdicts with the present `situation`.
//! The other files write one output each.

pub(super) mod content;
pub(super) mod histograms;
pub(super) mod html;
pub(super) mod largest;
mod last;
mod log_evidence;
pub(super) mod metrics;
pub(super) mod out;
pub(super) mod partition;
pub(super) mod report;
pub(super) mod screen;
pub(super) mod situation;
pub(super) mod summary;
pub(super) mod text;
pub(super) mod verdict;
