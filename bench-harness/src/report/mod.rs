//! Presents results as text, Markdown and HTML.

mod tables;

pub(crate) use tables::count;
pub use tables::{summary, text};
