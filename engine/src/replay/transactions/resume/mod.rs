//! Loads that continue from a checkpoint or from an earlier load, and so scan only the rest of the log. The part that a
//! load skips is its *base*.
//!
//! `base` decides what a load can skip. `stack` answers queries from that base and the newly scanned layer above it,
//! and `changed_ids` corrects the base's counts. `base_checkpoint` opens and writes the index checkpoint, whose format
//! is in `checkpoint`. `id_offsets` is a smaller checkpoint, which compaction does not invalidate.

mod base;
pub(in crate::replay) mod base_checkpoint;
mod changed_ids;
pub(crate) mod checkpoint;
pub(crate) mod id_offsets;
mod stack;

pub(in crate::replay) use base::{Resumed, resume};
pub(in crate::replay) use stack::{Stack, UnfinishedEntries};
