//! Checks of the repository's own files.

mod ignored_tests;
mod layering;
mod notice;
mod shared_scan;
mod style;
mod tidy;
mod wording;
