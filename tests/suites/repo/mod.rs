//! Checks of the repository's own files.

mod layering;
mod notice;
mod tidy;
mod wording;
