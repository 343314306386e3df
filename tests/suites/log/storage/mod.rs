//! Where files lie: the file system, and its doubles.

mod crash;
mod files;
mod overlay;
