//! The bytes of a journal file, versions 1 to 3. `docs/design/file-formats.md` has the layout.

use bytes::{Buf, BufMut};

use super::facts::Fact;
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::sys::machine::crc::crc32c;

const MAGIC: &[u8; 8] = b"redriveJ";
pub(super) const HEADER_BYTES: usize = 40;
pub(super) const FRAME_HEADER_BYTES: usize = 32;
/// The position of the checksum in a frame. It follows the salt.
const FRAME_CRC_AT: usize = 8;
/// The checksum covers the frame from this position on.
const FRAME_CHECKED_FROM: usize = FRAME_CRC_AT + 4;
/// Frames start at multiples of this, which shortens the search for one.
const ALIGN: usize = 8;
/// Each entry starts with its tag and a number, which is a slot in most entries.
const ENTRY_HEADER_BYTES: usize = 5;
/// The header of a write also has the end offset and the length of its batches.
const WRITE_HEADER_BYTES: usize = ENTRY_HEADER_BYTES + 8 + 4;

const LOG: u8 = 1;
const WRITE: u8 = 2;
const DELETED: u8 = 3;
const ABANDONED: u8 = 4;
const CONTINUED: u8 = 5;
const FACT: u8 = 6;
const IDENTITY: u8 = 7;

/// Why a file was started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The store opened. The logs are synced up to the ends that the first frame lists.
    Open = 1,
    /// The previous file was full. Its appends may not be synced in their logs yet.
    Rotation = 2,
    /// The store closed. The logs are synced, and only the [appendix](Salt::of_appendix) follows the first frame.
    Close = 3,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileHeader {
    pub(super) origin: Origin,
    /// The number in the file's name.
    pub(super) number: u64,
    pub(super) salt: Salt,
}

/// The value with which each frame of a file starts. It is random, so neither an old frame nor a user's record can pass
/// for a frame of this file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Salt {
    pub(super) value: u64,
    /// Whether the checksums of frames depend on the salt, as they do from version 2 on. That matters in a reused file,
    /// where a new frame overwrites an old one. If the write is torn right after the salt, the old frame gets the new
    /// salt, and only its checksum still shows that it is old.
    pub(super) is_checksummed: bool,
}

impl Salt {
    /// The salt of the *appendix*, the frame with a closed journal's facts. Releases up to 0.5.0 would refuse those
    /// entries, but they treat a frame with another salt as unused space.
    pub(super) fn of_appendix(self) -> Self {
        Self { value: !self.value, is_checksummed: true }
    }

    /// Returns the checksum of a frame, from its bytes after that field.
    fn checksum(self, bytes: &[u8]) -> u32 {
        let mask = if self.is_checksummed { self.value as u32 } else { 0 };
        crc32c(bytes) ^ mask
    }
}

impl FileHeader {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        let version = if self.salt.is_checksummed { 3 } else { 1 };
        bytes.put_u32(version);
        bytes.put_u32(self.origin as u32);
        bytes.put_u64(self.number);
        bytes.put_u64(self.salt.value);
        bytes.put_u32(0);
        bytes.put_u32(crc32c(&bytes));
        bytes
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, HeaderError> {
        let damaged = || HeaderError::Damaged;
        let mut rest =
            bytes.get(..HEADER_BYTES).and_then(|all| all.strip_prefix(MAGIC)).ok_or_else(damaged)?;
        let version = rest.get_u32();
        let origin_code = rest.get_u32();
        let number = rest.get_u64();
        let salt = Salt { value: rest.get_u64(), is_checksummed: version >= 2 };
        let _reserved = rest.get_u32();
        let crc = rest.get_u32();
        if crc != crc32c(&bytes[..HEADER_BYTES - size_of::<u32>()]) {
            return Err(damaged());
        }
        if !(1..=3).contains(&version) {
            return Err(HeaderError::NewerVersion(version));
        }
        let origins = [Origin::Open, Origin::Rotation, Origin::Close];
        let origin = origins.into_iter().find(|origin| *origin as u32 == origin_code).ok_or_else(damaged)?;
        Ok(Self { origin, number, salt })
    }
}

/// Why the header of a journal file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum HeaderError {
    #[error("its header is damaged")]
    Damaged,
    #[error("it has version {0}, which needs a newer release")]
    NewerVersion(u32),
}

/// The end of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// The base offset of the active segment.
    pub(crate) segment: Offset,
    /// The size of that segment in bytes.
    pub(crate) position: u64,
    pub(crate) offset: Offset,
}

/// What a log contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogEntry {
    pub(crate) partition: TopicPartition,
    /// All zeros if the topic has no id.
    pub(crate) topic_id: [u8; 16],
    /// The base offset of the first segment.
    pub(crate) first: Offset,
    /// The total size of the segments before the active one.
    pub(crate) sealed_bytes: u64,
    pub(crate) end: LogEnd,
    /// Whether appends that bypass the journal may follow `end`.
    pub(crate) is_open_ended: bool,
}

/// An entry of a frame. Most entries start with the slot of their log, which is unique until the store closes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FrameEntry<'a> {
    Log(u32, LogEntry),
    /// Whole batches at the end of the log, and the log end offset after them.
    Write(u32, Offset, &'a [u8]),
    Deleted(u32),
    /// Only this many entries of the previous frame reached their logs, and it was not acknowledged.
    Abandoned(u32),
    /// A newer file exists.
    Continued,
    Fact(u32, Fact),
    /// The inode number and birth time of this file, which a copy does not share. The facts of all logs are in the same
    /// frame.
    Identity([u64; 2]),
}

impl<'a> FrameEntry<'a> {
    /// Returns `None` for a malformed entry.
    fn parse(rest: &mut &'a [u8]) -> Option<Self> {
        let offset = |rest: &mut &[u8]| rest.try_get_i64().ok().filter(|offset| *offset >= 0).map(Offset);
        let size = |rest: &mut &[u8]| offset(rest).map(|size| size.0.unsigned_abs());

        let tag = rest.try_get_u8().ok()?;
        let number = rest.try_get_u32().ok()?;
        Some(match tag {
            LOG => {
                let is_open_ended = rest.try_get_u8().ok()? != 0;
                let first = offset(rest)?;
                let sealed_bytes = size(rest)?;
                let end = LogEnd { segment: offset(rest)?, position: size(rest)?, offset: offset(rest)? };
                let topic_id = rest.split_off(..16)?.try_into().ok()?;
                let partition = rest.try_get_i32().ok()?;
                let len = rest.try_get_u8().ok()?;
                let topic = str::from_utf8(rest.split_off(..usize::from(len))?).ok()?;
                let partition = TopicPartition::new(topic, partition);
                Self::Log(number, LogEntry { partition, topic_id, first, sealed_bytes, end, is_open_ended })
            }
            WRITE => {
                let end = offset(rest)?;
                let len = rest.try_get_u32().ok()?;
                Self::Write(number, end, rest.split_off(..len as usize)?)
            }
            DELETED => Self::Deleted(number),
            ABANDONED => Self::Abandoned(number),
            CONTINUED => Self::Continued,
            FACT => Self::Fact(number, Fact::parse(rest)?),
            IDENTITY => Self::Identity([rest.try_get_u64().ok()?, rest.try_get_u64().ok()?]),
            _ => return None,
        })
    }
}

/// The entries with which a file starts.
#[derive(Debug, Default)]
pub(super) struct LogTable {
    pub(super) logs: FrameBuilder,
    pub(super) facts: Vec<FrameEntry<'static>>,
}

/// A frame that is being filled.
#[derive(Debug)]
pub(super) struct FrameBuilder {
    bytes: Vec<u8>,
    entries: u32,
    /// The slot and position of the last entry, if that is a write.
    last_write: Option<(u32, usize)>,
}

impl Default for FrameBuilder {
    fn default() -> Self {
        Self { bytes: vec![0; FRAME_HEADER_BYTES], entries: 0, last_write: None }
    }
}

impl FrameBuilder {
    pub(super) fn of(entry: &FrameEntry<'_>) -> Self {
        let mut frame = Self::default();
        frame.push(entry);
        frame
    }

    pub(super) fn entries(&self) -> u32 {
        self.entries
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn clear(&mut self) {
        self.bytes.truncate(FRAME_HEADER_BYTES);
        self.entries = 0;
        self.last_write = None;
    }

    /// Adds an entry. Consecutive writes to one log become one entry.
    pub(super) fn push(&mut self, entry: &FrameEntry<'_>) {
        let (tag, number) = match *entry {
            FrameEntry::Log(slot, _) => (LOG, slot),
            FrameEntry::Write(slot, ..) => (WRITE, slot),
            FrameEntry::Deleted(slot) => (DELETED, slot),
            FrameEntry::Abandoned(count) => (ABANDONED, count),
            FrameEntry::Continued => (CONTINUED, 0),
            FrameEntry::Fact(slot, _) => (FACT, slot),
            FrameEntry::Identity(_) => (IDENTITY, 0),
        };

        // The entry starts here, unless it extends the last write.
        let bytes = &mut self.bytes;
        let start = match self.last_write.take() {
            Some((slot, start)) if tag == WRITE && slot == number => start,
            _ => {
                self.entries += 1;
                bytes.put_u8(tag);
                bytes.put_u32(number);
                bytes.len() - ENTRY_HEADER_BYTES
            }
        };

        match entry {
            FrameEntry::Log(_, LogEntry { partition, topic_id, first, sealed_bytes, end, is_open_ended }) => {
                bytes.put_u8(u8::from(*is_open_ended));
                bytes.put_i64(first.0);
                bytes.put_u64(*sealed_bytes);
                bytes.put_i64(end.segment.0);
                bytes.put_u64(end.position);
                bytes.put_i64(end.offset.0);
                bytes.put_slice(topic_id);
                bytes.put_i32(partition.partition);
                // A topic name has at most 249 bytes.
                bytes.put_u8(partition.topic.len() as u8);
                bytes.put_slice(partition.topic.as_bytes());
            }
            FrameEntry::Write(_, end, batches) => {
                // A new entry first needs space for its header. The header's fields are written last, because they
                // also change when an entry is extended.
                let batches_start = start + WRITE_HEADER_BYTES;
                bytes.resize(bytes.len().max(batches_start), 0);
                bytes.extend_from_slice(batches);
                let len = (bytes.len() - batches_start) as u32;
                let mut fields = &mut bytes[start + ENTRY_HEADER_BYTES..batches_start];
                fields.put_i64(end.0);
                fields.put_u32(len);
                self.last_write = Some((number, start));
            }
            FrameEntry::Fact(_, fact) => fact.encode(bytes),
            FrameEntry::Identity(numbers) => numbers.iter().for_each(|number| bytes.put_u64(*number)),
            FrameEntry::Deleted(_) | FrameEntry::Abandoned(_) | FrameEntry::Continued => {}
        }
    }

    /// Completes the frame. Only [`clear`](Self::clear) may follow.
    pub(super) fn seal(&mut self, salt: Salt, file_bytes: u64, next_producer_id: ProducerId) -> &[u8] {
        let len = self.bytes.len();
        let mut header = &mut self.bytes[..];
        header.put_u64(salt.value);
        // The checksum is filled in below.
        header.put_u32(0);
        header.put_u32((len - FRAME_HEADER_BYTES) as u32);
        header.put_u64(file_bytes);
        header.put_i64(next_producer_id.0);
        let crc = salt.checksum(&self.bytes[FRAME_CHECKED_FROM..]);
        self.bytes[FRAME_CRC_AT..FRAME_CHECKED_FROM].copy_from_slice(&crc.to_be_bytes());
        self.bytes.resize(len.next_multiple_of(ALIGN), 0);
        &self.bytes
    }
}

/// A frame whose checksum is right.
#[derive(Clone, Copy, Debug)]
pub(super) struct Frame<'a> {
    pub(super) position: usize,
    /// The durable length of the file when the frame was written.
    pub(super) file_bytes: u64,
    pub(super) next_producer_id: ProducerId,
    payload: &'a [u8],
}

impl<'a> Frame<'a> {
    pub(super) fn at(file: &'a [u8], position: usize, salt: Salt) -> Option<Self> {
        let bytes = file.get(position..)?;
        let (mut header, rest) = bytes.split_at_checked(FRAME_HEADER_BYTES)?;
        if header.get_u64() != salt.value {
            return None;
        }
        let crc = header.get_u32();
        let payload = rest.get(..header.get_u32() as usize)?;
        let file_bytes = header.get_u64();
        let next_producer_id = ProducerId(header.get_i64());
        let is_intact = crc == salt.checksum(&bytes[FRAME_CHECKED_FROM..FRAME_HEADER_BYTES + payload.len()]);
        is_intact.then_some(Self { position, file_bytes, next_producer_id, payload })
    }

    /// Whether a frame starts after `position`. Finding its salt is enough, even if that frame is torn: it was written
    /// only after the frame at `position` was synced, so that one must have been intact.
    pub(super) fn follows(file: &[u8], position: usize, salt: Salt) -> bool {
        let later = file.get(position + ALIGN..).unwrap_or_default();
        let (words, _rest) = later.as_chunks::<ALIGN>();
        words.contains(&salt.value.to_be_bytes())
    }

    /// The position of the next frame.
    pub(super) fn end(&self) -> usize {
        (self.position + FRAME_HEADER_BYTES + self.payload.len()).next_multiple_of(ALIGN)
    }

    /// Yields `None` for a malformed entry, which is then the last.
    pub(super) fn entries(&self) -> impl Iterator<Item = Option<FrameEntry<'a>>> + use<'a> {
        let mut rest = self.payload;
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let entry = FrameEntry::parse(&mut rest);
            if entry.is_none() {
                rest = &[];
            }
            Some(entry)
        })
    }
}
