//! The index checkpoint file: a partition's map from ids to records, queried in place.
//!
//! ```text
//! │ header │ copies of the records in non-final states, by state │ zeros │ table of 512-byte blocks │
//! ```
//!
//! Integers are big-endian, and every part has its own checksum, so a load reads only the parts that it needs. The file
//! is a cache: every problem with it is a [`Mismatch`](crate::runtime::checkpoint::Mismatch), after which
//! [`replay`](mod@crate::replay) reads the log.
//!
//! `header` and `table` define those two parts, `image` queries a file, and `writer` builds one.

mod header;
mod image;
mod table;
mod writer;

pub(crate) use header::is_final;
pub(crate) use image::{Image, StoredRecord, StoredRecords};
pub(crate) use table::IdLocation;
pub(crate) use writer::ImageWriter;
