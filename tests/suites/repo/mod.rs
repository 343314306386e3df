//! Checks of the repository's own files.

mod notice;
mod tidy;
mod wording;
