//! Detects lost segments from the other files in the log directory.
//!
//! Start with `checks`, which has the calls. Each reads the `evidence`, and applies the rules of the other files.
//!
//! | lost | evidence | rules |
//! |---|---|---|
//! | the end of the log | a recovery point, high watermark, producer snapshot or leader epoch after the log end offset | `bounds` |
//! | the first segments | a leader epoch that starts before the first segment, unless the partition may be tiered | `bounds` |
//! | any segment | a non-empty index that has no `.log` file and whose base offset no other segment covers | `indexes` |
//! | the end of a closed segment, or all of it | the last entry of one of its indexes is after its last batch | `indexes` |
//! | a middle segment | an offset gap between two segments that compaction cannot explain | `gaps` |
//!
//! # Exceptions
//!
//! A healthy log can show some of that evidence for a while, so three rules depend on the state of the directory. It
//! is *opening* during a manager's [check](super::own_lock). Otherwise it is [held](super::log_dir), in which case its
//! files may change during a check, or *stopped*. A store checks its own directory as a stopped one.
//!
//! | evidence | stopped | held | opening |
//! |---|---|---|---|
//! | a high watermark after the end | counts | counts if it is newer than the log | as if held after a crash, if the log has a recovery point; otherwise counts |
//! | an index beside the `.deleted` files of its segment | counts after a clean shutdown | as if stopped | also counts after a crash, unless a deletion explains it |
//! | an offset gap | counts | never counts | counts |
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
