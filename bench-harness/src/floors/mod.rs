//! Floors: the plainest loops that do the checked work of a read or a write, as baselines for the engine.
//!
//! A floor shares no timed code with the engine, except to map a file. It checks each batch's length and CRC, and decodes
//! the records. It has no locks, no producer state and no detailed errors. So the engine, which does more, can at best be
//! about as fast as a floor.
//!
//! `cursor` and `checksum` are the primitives, `records` walks batches, and `ids` decodes the records of
//! `__transaction_state`. `segment` adds the indexes that a fetch needs, and `writes` appends.

mod checksum;
mod cursor;
mod ids;
mod records;
mod segment;
mod writes;

pub(crate) use ids::{borrowed_ids, owned_ids};
pub(crate) use records::{FloorPass, PlainReader, batches, borrowed_records, check_batches, counted_records};
pub(crate) use segment::PlainSegment;
pub(crate) use writes::{PlainFile, push_batch};
