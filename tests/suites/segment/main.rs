//! Segments and their indexes.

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
