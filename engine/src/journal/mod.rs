//! The commit journal: one ordered queue in front of the `.log` files of a directory.
//!
//! An append waits in the queue until a flush writes the queue as one frame, syncs it, and only then repeats its
//! appends in their segments, in queue order. So the segments always hold a prefix of all appends, which is what a
//! process crash leaves without a journal too. After a power loss, `log_dir` extends them from the journal.
//!
//! | file | job |
//! |---|---|
//! | `format` | encodes and parses frames |
//! | `files` | names, grows and recycles the two files |
//! | `journal` | the queue, flushes and checkpoints |
//! | `contents` | what the logs must contain, according to the files |

mod contents;
mod files;
mod format;
mod journal;
#[cfg(test)]
mod tests;

pub(crate) use contents::{Contents, Expected};
pub(crate) use files::{JournalFiles, WITNESS, create_witness};
pub(crate) use format::{LogEnd, LogEntry};
pub(crate) use journal::{Journal, JournaledLog, SegmentSink, SyncedLog};

/// Parses one journal file and returns the number of logs that it describes. This is the entry point for fuzzing.
///
/// # Errors
/// The reason why the file is refused.
pub fn parse_journal(bytes: &[u8]) -> Result<usize, String> {
    let contents = Contents::parse(None, bytes)?;
    contents.damage.map_or(Ok(contents.logs.len()), Err)
}
