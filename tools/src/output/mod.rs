//! Output shared by the commands: the console, text and JSON formatting, and output directories.

pub mod console;
pub(crate) mod hlog;
pub mod html;
pub mod json;
pub(crate) mod metrics;
pub mod row;
pub(crate) mod shell;
pub(crate) mod staging;
pub mod text;
pub(crate) mod wrap;
