//! Presents a profile as text, JSON, HTML and metrics.

pub(super) mod content;
pub(super) mod histograms;
pub(super) mod html;
pub(super) mod metrics;
pub(super) mod out;
pub(super) mod partition;
pub(super) mod report;
pub(super) mod screen;
pub(super) mod summary;
pub(super) mod text;
pub(super) mod verdict;
