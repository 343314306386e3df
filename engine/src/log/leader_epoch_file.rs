//! The `leader-epoch-checkpoint` file, and the text format that it shares with other checkpoint files (Kafka's
//! LeaderEpochCheckpointFile and CheckpointFile): a line with the version, a line with the number of entries, and one
//! line per entry.

use crate::format::types::Offset;
use std::fmt::Write;

const VERSION: i32 = 0;

/// A malformed checkpoint file. A broker's fallback depends on the file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// The file is not valid UTF-8.
    #[error("invalid UTF-8 at byte {0} of the checkpoint file")]
    NotText(usize),
    /// The first line is not the number 0.
    #[error("{}", wrong_version(.0))]
    Version(String),
    /// The second line is not a non-negative integer.
    #[error("invalid number of entries {0:?} on line 2")]
    CountNotANumber(String),
    /// More or fewer entries than the second line says.
    #[error("{found} entries where the checkpoint file says {stated}")]
    Count {
        /// The number on the second line.
        stated: u32,
        /// Entry lines in the file.
        found: usize,
    },
    /// A line does not have the fields of an entry.
    #[error("line {line} of the checkpoint file is malformed: {text:?}")]
    Malformed {
        /// Line number, from 1.
        line: usize,
        /// The line, truncated to 100 characters.
        text: String,
    },
    /// A leader epoch or its start offset is negative.
    #[error("line {line} has epoch {epoch} and start offset {start_offset}, none may be negative")]
    NegativeEpoch {
        /// Line number, from 1.
        line: usize,
        /// The epoch.
        epoch: i32,
        /// Its start offset.
        start_offset: i64,
    },
}

fn wrong_version(line: &str) -> String {
    // A power loss can leave a file of the right size whose contents never reached the disk.
    if line.starts_with('\0') {
        "the checkpoint file has zero bytes in place of its version".to_owned()
    } else {
        format!("checkpoint version {line:?}, only 0 is defined")
    }
}

/// Splits text into lines as Java does: each ends at a line feed, a carriage return, or both; the last may lack it.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = Some(text).filter(|text| !text.is_empty());
    std::iter::from_fn(move || {
        let text = rest?;
        let (line, after) = match text.split_once(['\n', '\r']) {
            // The line ends at a carriage return, so a line feed that follows belongs to the same line break.
            Some((line, after)) if text.as_bytes().get(line.len()) == Some(&b'\r') => {
                (line, after.strip_prefix('\n').unwrap_or(after))
            }
            Some(parts) => parts,
            None => (text, ""),
        };
        rest = Some(after).filter(|after| !after.is_empty());
        Some(line)
    })
}

/// Splits an entry line at runs of blanks, as Kafka does. Trailing blanks are dropped, and a leading blank makes the
/// line invalid. Returns `None` unless there are exactly `N` fields.
pub(crate) fn fields<const N: usize>(line: &str) -> Option<[&str; N]> {
    const BLANKS: [char; 6] = [' ', '\t', '\n', '\x0b', '\x0c', '\r'];
    let line = line.trim_end_matches(BLANKS);
    if line.starts_with(BLANKS) {
        return None;
    }
    let mut fields = line.split(BLANKS).filter(|field| !field.is_empty());
    let mut found = [""; N];
    for slot in &mut found {
        *slot = fields.next()?;
    }
    fields.next().is_none().then_some(found)
}

/// Checks the version and count lines, and calls `entry` with the number and text of each further line. `entry` returns
/// `None` for a malformed line.
pub(crate) fn read_entries(
    file: &[u8],
    mut entry: impl FnMut(usize, &str) -> Option<Result<(), CheckpointError>>,
) -> Result<(), CheckpointError> {
    let text = str::from_utf8(file).map_err(|fault| CheckpointError::NotText(fault.valid_up_to()))?;
    let shown = |line: &str| line.chars().take(100).collect();
    let mut lines = lines(text);
    let Some(version) = lines.next() else { return Ok(()) };
    if version.parse() != Ok(VERSION) {
        return Err(CheckpointError::Version(shown(version)));
    }
    let Some(count) = lines.next() else { return Ok(()) };
    let stated = match count.parse::<i32>().map(u32::try_from) {
        Ok(Ok(stated)) => stated,
        _ => return Err(CheckpointError::CountNotANumber(shown(count))),
    };
    let mut found = 0;
    for (i, text) in lines.enumerate() {
        // Lines count from 1, and the version and the count take the first two.
        let line = i + 3;
        match entry(line, text) {
            Some(result) => result?,
            None => return Err(CheckpointError::Malformed { line, text: shown(text) }),
        }
        found += 1;
    }
    if usize::try_from(stated) != Ok(found) {
        return Err(CheckpointError::Count { stated, found });
    }
    Ok(())
}

/// The version and count lines of a file.
pub(crate) fn head(entries: usize) -> String {
    format!("{VERSION}\n{entries}\n")
}

/// A leader epoch and its start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderEpochEntry {
    /// The epoch, from 0.
    pub epoch: i32,
    /// First log offset written in it, from 0.
    pub start_offset: Offset,
}

/// The leader epochs of a partition, from its `leader-epoch-checkpoint`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderEpochCheckpoint {
    /// Strictly increasing in epoch and in start offset.
    pub entries: Vec<LeaderEpochEntry>,
    /// The number of lines dropped to keep that order. Always 0 for a file that Kafka wrote.
    pub dropped: usize,
}

impl LeaderEpochCheckpoint {
    /// Parses a file. As in Kafka's LeaderEpochFileCache, a line that repeats the previous epoch is dropped, and any
    /// other line replaces earlier entries that are not lower in both epoch and offset.
    ///
    /// # Errors
    /// A [`CheckpointError`]; then no entry may be used.
    pub fn parse(file: &[u8]) -> Result<Self, CheckpointError> {
        let mut checkpoint = Self::default();
        read_entries(file, |line, text| {
            let [epoch, start_offset] = fields(text)?;
            let epoch = epoch.parse().ok()?;
            let start_offset = start_offset.parse().ok()?;
            if epoch < 0 || start_offset < 0 {
                return Some(Err(CheckpointError::NegativeEpoch { line, epoch, start_offset }));
            }
            let entry = LeaderEpochEntry { epoch, start_offset: Offset(start_offset) };
            // A line that conflicts with earlier entries removes them. A line that repeats an epoch is dropped itself.
            let removed = assign(&mut checkpoint.entries, entry);
            checkpoint.dropped += removed.unwrap_or(1);
            Some(Ok(()))
        })?;
        Ok(checkpoint)
    }

    /// The file as Kafka writes it.
    pub fn encode(&self) -> String {
        let mut file = head(self.entries.len());
        for LeaderEpochEntry { epoch, start_offset } in &self.entries {
            // Writing to a string cannot fail.
            let _ = writeln!(file, "{epoch} {start_offset}");
        }
        file
    }
}

/// Adds an entry, removes the earlier entries whose epoch or start offset is not lower, and returns their number.
/// Returns `None` and changes nothing if the last entry has the same epoch and starts no later.
pub(crate) fn assign(entries: &mut Vec<LeaderEpochEntry>, entry: LeaderEpochEntry) -> Option<usize> {
    if let Some(last) = entries.last()
        && last.epoch == entry.epoch
        && last.start_offset <= entry.start_offset
    {
        return None;
    }
    let before = entries.len();
    // Epochs and start offsets both ascend, so the entries to remove are at the end.
    let conflicts = |earlier: &LeaderEpochEntry| {
        earlier.epoch >= entry.epoch || earlier.start_offset >= entry.start_offset
    };
    while entries.last().is_some_and(conflicts) {
        entries.pop();
    }
    let removed = before - entries.len();
    entries.push(entry);
    Some(removed)
}
