//! Segments and their indexes.

mod bytes;
mod cases;
mod files;
mod lookups;
mod place;
mod random;
