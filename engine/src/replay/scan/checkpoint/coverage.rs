//! Deciding whether a segment still holds the bytes that a checkpoint was built from.
//!
//! A checkpoint *covers* the bytes of the log that it was built from. Comparing all of them would be slow, so the
//! file's metadata is used where it is enough:
//!
//! - Kafka's cleaner keeps a segment's name and modification time, and may keep its size, but it always writes a new
//!   file. So the same inode and birth time rule out compaction.
//! - Truncation keeps the inode, but changes the modification time. Appends change that time too, so for the last
//!   covered segment, its last batches are compared instead.
//!
//! If the metadata differs, the segment is compared by content.
//!
//! The checksums here are CRC-32 (IEEE), which is independent of the CRC-32C values inside the batches.

use std::ops::Range;

use bytes::{Buf, BufMut};

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::SegmentInfo;
use crate::log::segment::{Access, Frame, Next, SegmentReader};
use crate::runtime::checkpoint::{Mismatch, count};
use crate::runtime::throttle::Pacer;
use crate::sys::io::storage::read_full_at;
use crate::sys::io::{Storage, StorageFile};

/// Bytes read at once.
const READ_BYTES: u64 = 128 << 10;
/// The minimum length of the range that `end_crc` covers.
const END_BYTES: u64 = 4 << 10;
/// Position of the leader epoch in a batch.
const EPOCH_AT: u64 = 12;
/// The inode number and birth time of a file whose storage reports none.
const UNKNOWN_INODE: [u64; 2] = [0; 2];

/// The identity of the first `len` bytes of a segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoveredSegment {
    pub(crate) base_offset: Offset,
    pub(crate) len: u64,
    /// Inode number and birth time in ns; zeros if the storage has none.
    pub(crate) inode: [u64; 2],
    pub(crate) modified_ms: i64,
    /// The position of the last batch.
    pub(crate) last_batch: u64,
    /// The leader epoch of the last batch.
    pub(crate) leader_epoch: i32,
    /// The checksum of the end of the range, which is cheap to compare. It covers the last batch, and at least the last
    /// [`END_BYTES`].
    pub(crate) end_crc: u32,
    /// The checksum of all `len` bytes.
    pub(crate) crc: u32,
}

impl CoveredSegment {
    /// Reads a segment that was just replayed, and returns its identity. Checks the batches' CRCs again, so that new
    /// damage is not recorded as valid. `pace` is called with the bytes read, and may sleep or cancel the work.
    pub(crate) fn read(storage: &dyn Storage, info: &SegmentInfo, pace: Pacer<'_>) -> Result<Self, Error> {
        Self::read_after(None, storage, info, pace)
    }

    /// Like [`read`](Self::read), but skips the bytes of `earlier`, which the segment must start with.
    pub(crate) fn read_after(
        earlier: Option<&Self>,
        storage: &dyn Storage,
        info: &SegmentInfo,
        pace: Pacer<'_>,
    ) -> Result<Self, Error> {
        Self::read_visiting(earlier, storage, info, pace, &mut |_| {})
    }

    /// Like [`read_after`](Self::read_after), and calls `visit` with each batch that it has read and checked.
    pub(crate) fn read_visiting(
        earlier: Option<&Self>,
        storage: &dyn Storage,
        info: &SegmentInfo,
        pace: Pacer<'_>,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Result<Self, Error> {
        let nothing_read = Self { leader_epoch: -1, ..Self::default() };
        let earlier = earlier.copied().unwrap_or(nothing_read);
        let SegmentInfo { base_offset, len, ref path, .. } = *info;
        let access = Access::Positioned { buffer_bytes: READ_BYTES as usize };
        let mut reader = SegmentReader::open(storage, path, base_offset, len, access)?;
        let (inode, modified_ms) = stamp(reader.file());
        let mut covered = Self { base_offset, len, inode, modified_ms, ..earlier };

        let mut crc = crc32fast::Hasher::new_with_initial(earlier.crc);
        let mut end = earlier.len;
        // The position up to which the bytes were reported to `pace`.
        let mut paced_until = end;
        reader.skip_to(end);
        while let Next::Frame(found) = reader.next()?
            && found.frame.verify().is_ok()
        {
            let bytes = match found.frame {
                Frame::Batch(batch) => batch.bytes(),
                Frame::Legacy(message) => message.bytes(),
            };
            crc.update(bytes);
            visit(bytes);
            covered.last_batch = found.position;
            // A message of an old format has its CRC at this position, which identifies it just as well.
            covered.leader_epoch = (&bytes[EPOCH_AT as usize..]).get_i32();
            end = found.position + found.size;

            let unpaced_bytes = end - paced_until;
            if unpaced_bytes >= READ_BYTES {
                paced_until = end;
                if pace(unpaced_bytes).is_break() {
                    return Err(Error::Cancelled);
                }
            }
        }

        // The loop ends early at a batch that is malformed or has a wrong CRC.
        if end != len {
            let reason = "the batch is not valid".to_owned();
            return Err(Error::Changed { path: path.clone(), position: end, reason });
        }
        let end_crc = crc_of(reader.file(), info, covered.end_range(), pace)?;
        Ok(Self { end_crc, crc: crc.finalize(), ..covered })
    }

    pub(crate) fn encode(&self, body: &mut Vec<u8>) {
        body.put_i64(self.base_offset.0);
        body.put_u64(self.len);
        self.inode.into_iter().for_each(|word| body.put_u64(word));
        body.put_i64(self.modified_ms);
        body.put_u64(self.last_batch);
        body.put_i32(self.leader_epoch);
        body.put_u32(self.end_crc);
        body.put_u32(self.crc);
    }

    pub(crate) fn parse(body: &mut &[u8]) -> Result<Self, Mismatch> {
        Ok(Self {
            base_offset: Offset(body.try_get_i64()?),
            len: count(body)?,
            inode: [body.try_get_u64()?, body.try_get_u64()?],
            modified_ms: body.try_get_i64()?,
            last_batch: count(body)?,
            leader_epoch: body.try_get_i32()?,
            end_crc: body.try_get_u32()?,
            crc: body.try_get_u32()?,
        })
    }

    /// Checks that a log starts with the covered bytes. Returns true if all of those bytes were compared, and false if
    /// a segment was accepted because it is still the same file.
    pub(crate) fn check_all(
        covered: &[Self],
        storage: &dyn Storage,
        log: &[SegmentInfo],
        pace: Pacer<'_>,
    ) -> Result<bool, Mismatch> {
        let mut are_all_compared = true;
        for (number, segment) in covered.iter().enumerate() {
            let info = log.get(number).ok_or(Mismatch::Segment(segment.base_offset, "is gone"))?;
            let is_last = number + 1 == covered.len();
            let is_compared = segment.check(storage, info, is_last, pace)?;
            are_all_compared &= is_compared;
        }
        Ok(are_all_compared)
    }

    /// Compares with the segment as it is now. Only the last covered segment may have grown. Returns whether the whole
    /// content was compared.
    fn check(
        &self,
        storage: &dyn Storage,
        info: &SegmentInfo,
        is_last: bool,
        pace: Pacer<'_>,
    ) -> Result<bool, Mismatch> {
        self.ensure(info.base_offset == self.base_offset, "was compacted or deleted")?;
        let is_len_valid = if is_last { info.len >= self.len } else { info.len == self.len };
        self.ensure(is_len_valid, "was compacted or truncated")?;
        if self.len == 0 {
            return Ok(true);
        }

        let file = storage.open(&info.path).map_err(Error::io("open", &info.path))?;
        // The last segment may have been truncated and appended to again, which would leave its inode unchanged.
        if is_last {
            let mut epoch = [0; 4];
            read_full_at(&*file, self.last_batch + EPOCH_AT, &mut epoch)
                .map_err(Error::io("read", &info.path))?;
            self.ensure(
                i32::from_be_bytes(epoch) == self.leader_epoch,
                "has batches of another leader epoch",
            )?;
            self.ensure(crc_of(&*file, info, self.end_range(), pace)? == self.end_crc, "was rewritten")?;
        }

        // The same file needs no comparison of its content. Appends change the modification time of the last segment,
        // so it counts only for the others.
        let (inode, modified_ms) = stamp(&*file);
        let is_same_file = inode != UNKNOWN_INODE && inode == self.inode;
        if is_same_file && (is_last || modified_ms == self.modified_ms) {
            return Ok(false);
        }
        self.check_content(storage, info, pace)?;
        Ok(true)
    }

    /// Compares every covered byte.
    pub(crate) fn check_content(
        &self,
        storage: &dyn Storage,
        info: &SegmentInfo,
        pace: Pacer<'_>,
    ) -> Result<(), Mismatch> {
        let file = storage.open(&info.path).map_err(Error::io("open", &info.path))?;
        self.ensure(crc_of(&*file, info, 0..self.len, pace)? == self.crc, "has different content")
    }

    /// The bytes that `end_crc` covers.
    fn end_range(&self) -> Range<u64> {
        self.len.saturating_sub(END_BYTES).min(self.last_batch)..self.len
    }

    fn ensure(&self, holds: bool, problem: &'static str) -> Result<(), Mismatch> {
        if holds { Ok(()) } else { Err(Mismatch::Segment(self.base_offset, problem)) }
    }
}

/// A file's inode number and birth time, and its modification time. All are zero if the storage cannot report them.
fn stamp(file: &dyn StorageFile) -> ([u64; 2], i64) {
    let inode = file.id().and_then(|id| id.content_id());
    match (inode, file.modified_ms()) {
        (Some(inode), Ok(modified_ms)) => (inode, modified_ms),
        _ => (UNKNOWN_INODE, 0),
    }
}

fn crc_of(
    file: &dyn StorageFile,
    info: &SegmentInfo,
    range: Range<u64>,
    pace: Pacer<'_>,
) -> Result<u32, Error> {
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; (range.end - range.start).min(READ_BYTES) as usize];
    for position in range.clone().step_by(READ_BYTES as usize) {
        let part = &mut buffer[..(range.end - position).min(READ_BYTES) as usize];
        let read = read_full_at(file, position, part).map_err(Error::io("read", &info.path))?;
        crc.update(&part[..read]);
        if pace(read as u64).is_break() {
            return Err(Error::Cancelled);
        }
    }
    Ok(crc.finalize())
}
