//! Floors: the plainest loops that do the checked work of a read, as baselines for the engine.
//!
//! A floor shares no code with the engine. It maps each segment, checks each batch's length, offsets and CRC, and decodes the records.
//! It has no index, no filter for aborted transactions and no detailed errors. So the engine, which does more, can at
//! best be about as fast as a floor.
//!
//! `cursor` and `checksum` are the primitives, `records` walks a segment, and `ids` decodes the records of `__transaction_state`.

mod checksum;
mod cursor;
mod ids;
mod records;

pub(crate) use ids::{borrowed_ids, owned_ids};
pub(crate) use records::{FloorPass, borrowed_records, counted_records};
