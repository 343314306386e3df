//! Presents results as text, HTML and the generated parts of the docs.
//!
//! `set` reads a directory of results, and `comparison` puts a ratio into words. `tables` and `timelines` build the
//! tables that all formats share. The outputs are `html` (with its `ratio_chart`), `docs` and `targets`.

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
