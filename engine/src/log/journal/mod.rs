//! The commit *journal*, a store's write-ahead log: one ordered queue in front of the `.log` files of a directory. One
//! sync of it makes the appends to all those logs durable.
//!
//! An append waits in the queue until a *flush* writes the queue as one *frame*, syncs it, and only then repeats its
//! appends in their segments, in queue order. When the current file is full, a *checkpoint* switches to the other file,
//! the *spare*, and syncs the logs so that the full file can be reused.
//!
//! A file has a header and then frames, which consist of *entries*. The first frame is a *table* of all logs, and gives
//! each a number, its *slot*, by which the entries name it. Every frame starts with the file's random *salt*, which
//! tells it from the old frames in a reused file. A file's *identity* is its inode number and birth time, which a copy
//! does not share.
//!
//! The journal also keeps *facts*: copies or digests of values that have no checksum elsewhere, such as a log start
//! offset. Recovery checks the small files against them.
//!
//! # The logs recover to a prefix of the queue
//!
//! 1. A frame has one checksum, so recovery uses all of it or none. It is synced before the next is written, so only
//!    the last can be torn.
//! 2. No queued byte reaches a segment before its frame is synced, so no log is ahead of the journal.
//! 3. Segments are written in queue order, so after a process crash they hold a prefix by themselves.
//! 4. A file is reused only after the logs that it has appends for are synced. So whatever a power loss takes from a
//!    segment is still in a file, and `log_dir::journal_recovery` writes it again.
//!
//! `Durability::PageCache` skips the syncs, which leaves only point 3.
//!
//! A large append may [bypass](JournaledLog::bypass) the queue, and go straight to its segment. It becomes durable
//! after all that was queued before it, but later appends to other logs can overtake it unless they wait for the sync
//! of its segment.
//!
//! | file | job |
//! |---|---|
//! | `facts` | the values of a log that have no checksum elsewhere |
//! | `format` | encodes and parses frames |
//! | `files` | names, grows and recycles the two files |
//! | `journal` | the queue, flushes and checkpoints |
//! | `contents` | what the logs must contain, according to the files |

mod contents;
mod facts;
mod files;
mod format;
mod journal;
#[cfg(test)]
mod tests;

pub(crate) use contents::{Contents, Expected, StoredJournal};
pub(crate) use facts::{AbortDigest, Expirations, Fact, Facts};
pub(crate) use files::{JournalFiles, WITNESS, create_witness, is_journal_file};
pub(crate) use format::{LogEnd, LogEntry};
pub(crate) use journal::{Journal, JournaledLog, SegmentSink, SyncedLog};

/// A store's producer ids start here. Lower ones are Kafka's, and their coordinator may be another broker.
pub(crate) const OWN_IDS_FROM: i64 = 1 << 40;

/// Parses one journal file and returns the number of logs that it describes. This is the entry point for fuzzing.
///
/// # Errors
/// The reason why the file is refused.
pub fn parse_journal(bytes: &[u8]) -> Result<usize, String> {
    let contents = Contents::parse(None, bytes)?;
    contents.damage.map_or(Ok(contents.logs.len()), Err)
}
