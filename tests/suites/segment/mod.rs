//! Segments and their indexes.

mod in_memory;
mod index;
mod kafka_indexes;
mod random;
mod recovery;
mod support;
