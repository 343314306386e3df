//! Presents results as text, HTML and the generated parts of the docs.

mod comparison;
mod docs;
mod html;
mod ratio_chart;
mod set;
mod tables;
mod targets;
mod timelines;

pub use docs::{generated_files, headlines};
pub use html::write_html;
pub use set::ResultSet;
pub use tables::{noise, summary, text};
pub use targets::targets;
