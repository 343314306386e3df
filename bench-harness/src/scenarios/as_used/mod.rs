//! Whole commands with default options, on files as a broker leaves them in the page cache.

mod commands;
mod files;
mod scenario;

pub(super) use scenario::BENCHMARK;
