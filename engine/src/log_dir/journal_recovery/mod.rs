//! Compares a directory with a store's journal, and completes the logs from it. After a crash, the journal may have
//! acknowledged records that the segments lack.
//!
//! The *witness file* is a sentinel that a store keeps in `__transaction_state`. It is named like a deleted segment, so
//! any other program removes it when it opens that partition. While the file exists, only the store has written to the
//! logs, so the journal and its facts are current.
//!
//! [`journal`](crate::log::journal) explains frames, facts and bypasses, [`segment`](crate::segment) explains sealed
//! segments, and [`compaction`](crate::compaction) explains swaps.
//!
//! | file | job |
//! |---|---|
//! | `case` | tells what has happened to the directory, and decides whether it is refused |
//! | `comparison` | checks one log |
//! | `compacted_copy` | tells the output of `redrive compact` from a log that has lost a segment |
//! | `journal_recovery` | writes what the logs lack |
//! | `lagging` | tells a replay whether its logs need the journal |
//! | `policies` | checks the settings that delete records |
//! | `preview` | shows the checks the small files as they will be after their repair |
//! | `repairs`, `assigned_id` | replace the small files that are damaged, but no topic id that Kafka has assigned |
//! | `witness` | tells an interrupted open from the work of another program |
//!
//! `case` and `comparison` only read, so a refusal changes nothing. They check the batches that crash recovery is about
//! to scan, because recovery would truncate a log at the first bad one.

mod assigned_id;
mod case;
mod compacted_copy;
mod comparison;
mod journal_recovery;
mod lagging;
mod policies;
mod preview;
mod repairs;
mod witness;

pub(crate) use case::AcknowledgedEnds;
pub use compacted_copy::mark_compacted_copy;
pub(crate) use journal_recovery::JournalRecovery;
pub use journal_recovery::JournalStatus;
pub(crate) use policies::{expirations, policy_checksum};
pub(crate) use repairs::FileFault;
pub(crate) use witness::restore_witness;
