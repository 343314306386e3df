//! Loads that continue from a checkpoint or from an earlier load, and so scan only the rest of the log. The part that a
//! load skips is its *base*.
//!
//! `stack` answers queries from that base and the newly scanned layer above it, and `changed_ids` corrects the base's
//! counts. `base_checkpoint` opens and writes the [index checkpoint](super::checkpoint). `id_offsets` is a smaller
//! checkpoint, which compaction does not invalidate.

pub(in crate::replay) mod base_checkpoint;
mod changed_ids;
pub(crate) mod id_offsets;
pub(crate) mod stack;

pub(in crate::replay) use stack::{Stack, UnfinishedEntries};
