//! Reads the files of a store's commit journal, and works out what each log must contain.
//!
//! A file is a sequence of checksummed *frames*, each with the entries of one flush. Its first frame lists all logs,
//! each under a number called its *slot*. A log's *facts* are values that have no checksum elsewhere, such as its start
//! offset. A file's *identity* is its inode number and birth time, which a copy does not share.

use std::collections::HashMap;
use std::path::PathBuf;

use super::facts::Facts;
use super::files::{JournalFiles, identity};
use super::format::{FileHeader, Frame, FrameEntry, HEADER_BYTES, LogEnd, LogEntry, Origin, Salt};
use crate::error::Error;
use crate::io::storage::read_small;
use crate::types::{Offset, ProducerId};

/// The largest file that is read. It is more than twice the largest `redrive.journal.file.bytes`.
const FILE_BYTES_MAX: usize = 1 << 30;

/// The journal that a directory has.
#[derive(Debug)]
pub(crate) enum StoredJournal {
    Absent,
    /// The newest file has no intact header and first frame, or is from a later release.
    Unreadable {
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
    /// Whether it has version 1, whose writer let large runs of markers bypass it.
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
            Err(reason) => return Ok(Self::Unreadable { path, reason }),
        };
        // The older file is needed only after a rotation. An open and a close sync the logs before they start a new
        // file, but a rotation syncs them afterwards.
        let older = number.checked_sub(1).filter(|older| files.numbers.contains(older));
        let older = older.filter(|_| header.origin == Origin::Rotation).map(read).transpose()?;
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
    pub(super) fn parse(older: Option<&[u8]>, newest: &[u8]) -> Result<Self, String> {
        let header = FileHeader::parse(newest)?;
        let mut contents = Self {
            is_closed: header.origin == Origin::Close,
            markers_may_bypass: !header.salt.is_checksummed,
            ..Self::default()
        };

        // The previous file may have writes that no segment has yet. Only its intact frames count.
        if let Some(older) = older
            && let Ok(FileHeader { number, salt, .. }) = FileHeader::parse(older)
            && number.checked_add(1) == Some(header.number)
        {
            let _ = frames(older, salt).try_for_each(|frame| contents.apply(&frame, usize::MAX));
            // The older file ends with `Continued`, which counts as damage only in the newest file.
            contents.damage = None;
        }

        let mut frames: Vec<_> = frames(newest, header.salt).collect();
        let (first, last) =
            frames.first().copied().zip(frames.last().copied()).ok_or("its first frame is damaged")?;
        // A bad frame with nothing after it is a torn write. Its sync never returned, so nothing in it was
        // acknowledged. A bad frame with another frame after it is damage.
        if Frame::follows(newest, last.end(), header.salt) {
            contents.damage =
                Some(format!("the frame at byte {} is damaged, and it is not the last", last.end()));
        } else if last.file_bytes > newest.len() as u64 {
            contents.damage =
                Some(format!("it was truncated from {} to {} bytes", last.file_bytes, newest.len()));
        }

        contents.last_frame =
            (last.position as u64, newest[last.position..last.end().min(newest.len())].to_vec());
        // A last frame that starts with `Abandoned` says how many entries of the frame before it count.
        let mut last_entries = usize::MAX;
        if let Some(Some(FrameEntry::Abandoned(count))) = last.entries().next() {
            frames.pop();
            last_entries = count as usize;
        }

        // The first frame lists all logs, so the logs of the previous file that it does not list are gone.
        let listed = first.entries().filter_map(|entry| match entry? {
            FrameEntry::Log(slot, _) => contents.logs.remove_entry(&slot),
            _ => None,
        });
        contents.logs = listed.collect();
        contents.logs.values_mut().for_each(|log| log.facts = Facts::default());

        for (index, frame) in frames.iter().enumerate() {
            let is_last = index + 1 == frames.len();
            if is_last {
                contents.logs.values_mut().for_each(|log| log.confirmed = log.entry.end);
            }
            contents.apply(frame, if is_last { last_entries } else { usize::MAX })?;
        }

        if contents.is_closed
            && let Some(appendix) = Frame::at(newest, first.end(), header.salt.of_appendix())
        {
            contents.apply(&appendix, usize::MAX)?;
        }
        Ok(contents)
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

/// The frames up to the first that is not intact.
fn frames(file: &[u8], salt: Salt) -> impl Iterator<Item = Frame<'_>> {
    std::iter::successors(Frame::at(file, HEADER_BYTES, salt), move |frame| {
        Frame::at(file, frame.end(), salt)
    })
}
