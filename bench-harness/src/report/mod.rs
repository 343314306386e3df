//! Presents results as text, HTML and the generated parts of the docs.

mod docs;
mod html;
mod set;
mod tables;

pub use docs::generated_files;
pub use html::write_html;
pub use set::ResultSet;
pub use tables::{summary, text};
