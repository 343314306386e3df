//! Segments and their indexes.
//!
//! Read the helpers first: [`support`] runs a test in memory and on the file system, and [`in_memory`] lets a test inspect files.

mod append;
mod in_memory;
mod index;
mod kafka_indexes;
mod random;
mod read;
mod recovery;
mod roll;
mod support;
mod truncation;
