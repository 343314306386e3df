//! Presents results as text, Markdown and HTML.

mod tables;

pub(crate) use crate::suite::count;
pub use tables::{summary, text};
