//! Reads the files of a store's commit journal, and works out what each log must contain.

use std::collections::HashMap;
use std::path::PathBuf;

use super::facts::Facts;
use super::files::{JournalFiles, identity};
use super::format::{
    FileHeader, Frame, FrameEntry, HEADER_BYTES, HeaderError, LogEnd, LogEntry, Origin, Salt,
};
use crate::format::error::Error;
use crate::format::types::{Offset, ProducerId};
use crate::sys::io::storage::read_small;

/// The largest file that is read. It is more than twice the largest `redrive.journal.file.bytes`.
const FILE_BYTES_MAX: usize = 1 << 30;
/// A limit on the entries of a frame that leaves none out.
const ALL_ENTRIES: usize = usize::MAX;

/// The journal that a directory has.
#[derive(Debug)]
pub(crate) enum StoredJournal {
    Absent,
    /// The newest file has no intact header and first frame.
    Unreadable {
        path: PathBuf,
        reason: String,
    },
    /// The newest file is from a later release.
    Newer {
        path: PathBuf,
        reason: String,
    },
    /// The first frame is intact. There may still be [damage](Contents::damage) after it.
    Readable(Contents),
}

/// The state of a log after the last frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Expected {
    pub(crate) entry: LogEntry,
    /// The last bytes of the active segment, as far as the journal has them.
    pub(crate) tail: Vec<u8>,
    /// The log's end before the last frame. That frame may not have been acknowledged, but all earlier ones were.
    pub(crate) confirmed: LogEnd,
    /// The log's facts, if the journal has an [identity](Contents::identity).
    pub(crate) facts: Facts,
}

impl Expected {
    /// The offset from which the journal has the log's records. After a power loss, no segment may have them.
    pub(crate) fn tail_offset(&self) -> Offset {
        // A batch starts with its base offset.
        self.tail.first_chunk().map_or(self.entry.end.offset, |base| Offset(i64::from_be_bytes(*base)))
    }
}

/// What the journal's files say about the logs.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// The logs, by slot.
    pub(crate) logs: HashMap<u32, Expected>,
    pub(crate) next_producer_id: i64,
    /// Whether the store was closed, with all logs synced.
    pub(crate) is_closed: bool,
    /// Whether a write to a segment has failed. Its bytes were then removed again, without a sync.
    pub(crate) has_abandoned_write: bool,
    /// Whether the journal has version 1, whose writer appended large runs of markers to a log without journaling them.
    pub(crate) markers_may_bypass: bool,
    /// Why the journal may not describe the logs: frames are missing after those that were read, or the directory has
    /// journal files of another copy of the store.
    pub(crate) damage: Option<String>,
    /// The identity that the newest file had when it was written. A journal without one has no facts either.
    pub(crate) identity: Option<[u64; 2]>,
    /// The newest file.
    pub(crate) path: PathBuf,
    /// The position and bytes of the last frame.
    last_frame: (u64, Vec<u8>),
}

impl StoredJournal {
    /// Reads the newest file and, if it is needed, the one before it. Damage in the older file is not reported: only
    /// its frames before the damage are used. If a log needs the later ones, recovery finds that log too short.
    pub(crate) fn read(files: &JournalFiles) -> Result<Self, Error> {
        let read = |number| {
            let path = files.path(number);
            read_small(files.storage(), &path, FILE_BYTES_MAX).map_err(Error::io("read", path))
        };
        let Some(&number) = files.numbers.last() else { return Ok(Self::Absent) };
        let newest = read(number)?;
        let path = files.path(number);
        let header = match FileHeader::parse(&newest) {
            Ok(header) if header.number == number => header,
            Ok(header) => {
                let reason = format!("it has the contents of file {}", header.number);
                return Ok(Self::Unreadable { path, reason });
            }
            Err(error @ HeaderError::Damaged) => {
                return Ok(Self::Unreadable { path, reason: error.to_string() });
            }
            Err(error @ HeaderError::NewerVersion(_)) => {
                return Ok(Self::Newer { path, reason: error.to_string() });
            }
        };

        // The older file is needed only after a rotation. An open and a close sync the logs before they start a new
        // file, but a rotation syncs them afterwards.
        let older = match number.checked_sub(1) {
            Some(older) if header.origin == Origin::Rotation && files.numbers.contains(&older) => {
                Some(read(older)?)
            }
            _ => None,
        };
        Ok(match Contents::parse(older.as_deref(), &newest) {
            Ok(contents) => {
                let damage = contents.damage.or_else(|| files.foreign_files());
                Self::Readable(Contents { path, damage, ..contents })
            }
            Err(reason) => Self::Unreadable { path, reason },
        })
    }
}

impl Contents {
    /// Applies the frames of the `older` file, and then those of the `newest`. Fails with the reason why the newest
    /// file cannot be used at all.
    pub(super) fn parse(older: Option<&[u8]>, newest: &[u8]) -> Result<Self, String> {
        let header = FileHeader::parse(newest).map_err(|error| error.to_string())?;
        let mut contents = Self {
            is_closed: header.origin == Origin::Close,
            markers_may_bypass: !header.salt.is_checksummed,
            ..Self::default()
        };

        if let Some(older) = older {
            contents.apply_older_file(older, header.number);
        }

        let mut frames: Vec<_> = frames(newest, header.salt).collect();
        let (Some(&first), Some(&last)) = (frames.first(), frames.last()) else {
            return Err("its first frame is damaged".to_owned());
        };
        contents.damage = damage_after(newest, &last, header.salt);

        contents.last_frame =
            (last.position as u64, newest[last.position..last.end().min(newest.len())].to_vec());

        // If a write to a segment has failed, the journal ends with an extra frame that has an `Abandoned` entry. It
        // says how many entries of the frame before it have reached their logs, and only those count.
        let mut entries_of_last = ALL_ENTRIES;
        if let Some(FrameEntry::Abandoned(count)) = last.entries().next().flatten() {
            frames.pop();
            entries_of_last = count as usize;
            contents.has_abandoned_write = true;
        }

        contents.keep_listed_logs(&first);

        for (index, frame) in frames.iter().enumerate() {
            let is_last = index + 1 == frames.len();
            if is_last {
                contents.logs.values_mut().for_each(|log| log.confirmed = log.entry.end);
            }
            contents.apply(frame, if is_last { entries_of_last } else { ALL_ENTRIES })?;
        }

        // A closed journal has its identity and facts in one more frame, the appendix, which has a salt of its own.
        if contents.is_closed
            && let Some(appendix) = Frame::at(newest, first.end(), header.salt.of_appendix())
        {
            contents.apply(&appendix, ALL_ENTRIES)?;
        }
        Ok(contents)
    }

    /// Applies the file before the one with `newest_number`, because it may have writes that no segment has yet. Only
    /// its intact frames count, and a file with any other number is ignored.
    fn apply_older_file(&mut self, file: &[u8], newest_number: u64) {
        let Ok(header) = FileHeader::parse(file) else { return };
        if header.number.checked_add(1) != Some(newest_number) {
            return;
        }
        let _ = frames(file, header.salt).try_for_each(|frame| self.apply(&frame, ALL_ENTRIES));
        // The older file ends with `Continued`, which counts as damage only in the newest file.
        self.damage = None;
    }

    /// Forgets the logs of the older file that the newest file's `first` frame does not list, because they are gone.
    /// It also clears the facts of the other logs, because the newest file repeats all facts.
    fn keep_listed_logs(&mut self, first: &Frame<'_>) {
        let mut older_logs = std::mem::take(&mut self.logs);
        for entry in first.entries().flatten() {
            if let FrameEntry::Log(slot, _) = entry
                && let Some(mut log) = older_logs.remove(&slot)
            {
                log.facts = Facts::default();
                self.logs.insert(slot, log);
            }
        }
    }

    /// Whether the newest file is the original and not a copy, because it has the identity that it was written with. On
    /// a storage without identities, a copy cannot be detected.
    pub(crate) fn is_original(&self, files: &JournalFiles) -> Result<bool, Error> {
        let id = files.storage().file_id(&self.path).map_err(Error::io("open", &self.path))?;
        Ok(self.identity == Some(identity(id)))
    }

    /// Makes the last frame durable before any of it reaches a log. It is rewritten, because its sync may have failed.
    pub(crate) fn sync(&self, files: &JournalFiles) -> Result<(), Error> {
        let path = &self.path;
        let (position, bytes) = &self.last_frame;
        let file = files.storage().open_writable(path).map_err(Error::io("open", path))?;
        file.write_at(*position, bytes).map_err(Error::io("write to", path))?;
        file.sync_data().map_err(Error::sync(path))
    }

    /// Applies up to `count` entries.
    fn apply(&mut self, frame: &Frame<'_>, count: usize) -> Result<(), String> {
        let ProducerId(next_producer_id) = frame.next_producer_id;
        self.next_producer_id = self.next_producer_id.max(next_producer_id);

        let malformed = || format!("the frame at byte {} is malformed", frame.position);
        for entry in frame.entries().take(count) {
            match entry.ok_or_else(malformed)? {
                FrameEntry::Log(slot, entry) => match self.logs.get_mut(&slot) {
                    Some(log) => {
                        // The end moves without a `Write` entry only after a sync of the segment. The segment then has
                        // the earlier bytes, so the tail is no longer needed.
                        if log.entry.end != entry.end {
                            log.tail.clear();
                        }
                        log.entry = entry;
                    }
                    None => {
                        let facts = Facts::default();
                        self.logs
                            .insert(slot, Expected { confirmed: entry.end, entry, tail: Vec::new(), facts });
                    }
                },
                FrameEntry::Write(slot, end_offset, batches) => {
                    let Expected { entry, tail, .. } = self.logs.get_mut(&slot).ok_or_else(malformed)?;
                    entry.end.position += batches.len() as u64;
                    entry.end.offset = end_offset;
                    entry.is_open_ended = false;
                    tail.extend_from_slice(batches);
                }
                FrameEntry::Fact(slot, fact) => {
                    _ = self.logs.get_mut(&slot).ok_or_else(malformed)?.facts.set(fact)
                }
                FrameEntry::Identity(identity) => self.identity = Some(identity),
                FrameEntry::Deleted(slot) => _ = self.logs.remove(&slot),
                FrameEntry::Abandoned(_) => return Err(malformed()),
                FrameEntry::Continued => self.damage = Some("the file that follows it is missing".to_owned()),
            }
        }
        Ok(())
    }
}

/// Describes the damage after the `last` intact frame of a file, if there is any.
///
/// A bad frame with nothing after it is only a torn write. Its sync never returned, so nothing in it was acknowledged.
/// A bad frame with another frame after it is damage. So is a file that is shorter than its last frame has recorded.
fn damage_after(file: &[u8], last: &Frame<'_>, salt: Salt) -> Option<String> {
    if Frame::follows(file, last.end(), salt) {
        Some(format!("the frame at byte {} is damaged, and it is not the last", last.end()))
    } else if last.file_bytes > file.len() as u64 {
        Some(format!("it was truncated from {} to {} bytes", last.file_bytes, file.len()))
    } else {
        None
    }
}

/// The frames up to the first that is not intact.
fn frames(file: &[u8], salt: Salt) -> impl Iterator<Item = Frame<'_>> {
    std::iter::successors(Frame::at(file, HEADER_BYTES, salt), move |frame| {
        Frame::at(file, frame.end(), salt)
    })
}
