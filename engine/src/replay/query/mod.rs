//! Lookups in the index of one replayed range, which read the values back from the log.

pub(super) mod entry;
pub(super) mod generation;
pub(super) mod layer;
pub(super) mod open_log;
pub(super) mod records;
pub(super) mod sorted;
