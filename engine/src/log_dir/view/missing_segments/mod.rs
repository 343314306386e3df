//! Detects lost segments from the other files in the log directory.
//!
//! Start with `checks`, which has the calls. Each reads the `evidence`. If the log has a valid
//! [manifest](crate::log::manifest), the exact rule in `recorded` decides alone. Otherwise these rules guess:
//!
//! | lost | evidence | rules |
//! |---|---|---|
//! | the end of the log | a recovery point, high watermark, producer snapshot or leader epoch after the log end offset | `bounds` |
//! | the first segments | a leader epoch that starts before the first segment, unless the partition may be tiered | `bounds` |
//! | any segment | a non-empty index that has no `.log` file and whose base offset no other segment covers | `indexes` |
//! | the end of a closed segment, or all of it | the last entry of one of its indexes is after its last batch | `indexes` |
//! | a middle segment | an offset gap between two segments that compaction cannot explain | `gaps` |
//!
//! A gap never counts while the directory is [held](super::log_dir), and an open only warns of it.
//!
//! # Terms
//!
//! A segment is *torn* if it ends in bytes that are not a whole batch. `RecoveryPoint::as_broker` returns the recovery
//! point as a broker reads it, which is 0 if the checkpoint is missing or unreadable.

mod bounds;
mod checks;
mod evidence;
mod gaps;
mod indexes;
mod recorded;

pub(crate) use checks::Examined;
