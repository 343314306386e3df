//! The *id offsets*, in the file `redrive-id-offsets`: the offset of each id's newest record, which bounds the load
//! after a crash.
//!
//! An index checkpoint is written whole, and compaction outdates it. This file instead grows in *steps*. Each step adds
//! a small *sorted run*, a search tree for the records appended since the last step. The file survives compaction,
//! because compaction keeps the offsets of records, and an [anchor](crate::replay::scan::checkpoint::anchor) ties it to its
//! log. But it has no counts, and a lookup searches every run. So it serves requests only until a background load has
//! built a full index.
//!
//! `format` describes the file, `lookup` queries it, and `writer` extends it.
//!
//! # Why an answer is exact
//!
//! The runs have an entry for the hash of every id in the range that they cover, even a deleted id. So an id without an
//! entry has no record in that range. An entry is believed only if the log has a record of that id at its offset.
//! If the log has no such record, the lookup reports a mismatch, and the log is replayed. The cause may be a collision
//! of hashes, damage, or a tombstone that compaction has removed.

mod format;
mod lookup;
mod writer;

pub(crate) use lookup::IdOffsets;
pub(crate) use writer::{IdOffsetsWriter, remove_id_offsets};
