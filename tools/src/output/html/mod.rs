//! Self-contained HTML reports: one file with inline SVG charts, and no scripts or external resources.
//!
//! All text is escaped, so callers pass ids and paths as they are. This module is public only for the benchmark
//! harness, and its API is not stable.
//!
//! A [`Page`] is a list of blocks. Its charts are [`Bars`] or [`Lines`], on an [`Axis`].

mod axis;
mod bars;
mod block;
mod chart;
mod lines;
mod page;

pub use axis::{Axis, Unit};
pub use bars::Bars;
pub use block::Tone;
pub use chart::{Chart, Color};
pub use lines::Lines;
pub use page::Page;
