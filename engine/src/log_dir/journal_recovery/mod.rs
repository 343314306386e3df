//! Compares a directory with its journal, and completes the logs from it.
//!
//! The comparison only reads, so a refusal changes nothing. It checks the batches that crash recovery is about to scan,
//! because recovery would truncate a log at the first bad one.
//!
//! | the store | the witness file | the logs must |
//! |---|---|---|
//! | crashed | exists | be complete with the journal's bytes, and have nothing after them |
//! | crashed | is gone: a broker or an older release has opened the directory | the same, or have every confirmed frame by themselves |
//! | closed | exists | reach the recorded ends |
//! | closed | is gone | nothing |
//!
//! A failed sync leaves pages that look written but are not durable, and later syncs skip them. Recovery therefore
//! removes the witness before it syncs any segment. Without the witness, the next attempt writes all of the journal's
//! bytes again, even those that a segment seems to have.

mod comparison;
mod journal_recovery;

pub(crate) use journal_recovery::JournalRecovery;
pub use journal_recovery::JournalStatus;
