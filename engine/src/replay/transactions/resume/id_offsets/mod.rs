//! `redrive-id-offsets`: the offset of each id's newest record, which bounds the load after a crash.
//!
//! An index checkpoint is written whole, and compaction outdates it. This file grows by small *runs*, and compaction keeps the
//! offsets of records. But it has no counts, and a lookup searches every run. So it serves only until a background load has
//! replaced it.
//!
//! # Why an answer is exact
//!
//! The runs have an entry for the hash of every id below their end, also of a deleted one. So an id without an entry has no
//! record there. An entry is believed only if the log has a record of that id at its offset. Anything else is a mismatch, after
//! which the log is replayed: a collision of hashes, damage, or a tombstone that compaction has removed.

mod format;
mod lookup;
mod writer;

pub(crate) use lookup::IdOffsets;
pub(crate) use writer::{IdOffsetsWriter, remove_id_offsets};
