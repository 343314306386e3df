//! Checks of the repository's own files.
//!
//! A search of the sources that matched nothing would pass. So most tests also assert a loose minimum of files or matches,
//! or try their search on samples. `tidy` has the functions that list and read the files.

mod ignored_tests;
mod layering;
mod notice;
mod shared_scan;
mod style;
mod tidy;
