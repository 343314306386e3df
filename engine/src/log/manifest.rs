//! The *manifest*: the record of a log's sealed segments, and the rule that compares it with the segments on disk.
//!
//! A compaction and a lost segment leave the same files, so only a record can tell them apart. The log
//! [writes](super::manifest_file) the manifest before it changes a sealed segment. The manifest then allows exactly the
//! states that a crash in that change can leave.
//!
//! A broker or an earlier release changes segments without updating the manifest. But it first deletes the files that
//! look like leftovers of deleted segments, and so the manifest's [witness file](MANIFEST_WITNESS). The witness holds a
//! *tag*, which changes whenever recorded segments do. A manifest is *valid* only while it has the witness's tag. So an
//! older manifest that has been put back is not.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;

use bytes::{Buf, BufMut};

use crate::format::error::Error;
use crate::format::types::Offset;
use crate::runtime::checkpoint::{Format, Mismatch};
use crate::sys::io::Storage;
use crate::sys::io::storage::read_small;
use crate::sys::machine::crc::crc32c;

pub(crate) const MANIFEST: &str = "redrive-manifest";
/// The file which shows that no other program has opened the partition since the manifest was written.
pub(crate) const MANIFEST_WITNESS: &str = "09223372036854775805.index.deleted";

const FORMAT: Format = Format { magic: b"RDRVMANI", version: 1 };

/// A segment's base offset, and the size of its `.log` file in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentSize {
    pub(crate) base_offset: Offset,
    pub(crate) bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Manifest {
    /// The tag in the witness file, or `None` if that is missing or unknown.
    pub(super) tag: Option<u32>,
    /// Sorted by base offset.
    pub(super) sealed: Vec<SegmentSize>,
    /// The base offset of the active segment, which a roll creates only after it has written the manifest.
    pub(super) active: Offset,
    /// A power loss cannot shorten a segment that ends at or below this offset.
    pub(super) synced_below: Offset,
    /// The segments that end at or below this offset are being deleted, oldest first.
    pub(super) deleting_below: Offset,
    /// The log is being truncated to this offset, newest segment first.
    pub(super) truncating_to: Option<Offset>,
    pub(super) swap: Option<Swap>,
}

/// A [swap](super::replace) that has begun, and may be complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Swap {
    /// The offsets of the segments that are replaced.
    pub(super) offsets: Range<Offset>,
    pub(super) new: Vec<SegmentSize>,
}

/// The result of comparing a manifest with the segments on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ManifestVerdict {
    /// Each recorded segment is there and whole.
    Whole,
    /// The first segment that is not.
    Lost(LostSegment),
    /// None is missing or shorter, but a sealed segment is longer, or one follows the active segment. The log has not
    /// written that file, so the manifest does not describe these segments.
    Stale,
}

/// A recorded segment that is missing, or shorter than it was.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LostSegment {
    /// From its base offset to that of the next segment on disk.
    pub(crate) offsets: Range<Offset>,
    /// Whether it is only shorter, and was not synced when the manifest was written. Its name always was.
    pub(crate) may_be_unsynced: bool,
}

/// A recorded segment that is not on disk as it was recorded.
struct Difference {
    recorded: SegmentSize,
    /// The base offset of the next recorded segment.
    end: Offset,
    /// `None` if the segment is missing.
    found_bytes: Option<u64>,
}

impl Manifest {
    /// The manifest of a log with these segments, the last of which is the active one.
    pub(super) fn of(mut segments: Vec<SegmentSize>, synced_below: Offset, tag: Option<u32>) -> Self {
        let active = segments.pop().expect("a log has an active segment").base_offset;
        Self { tag, sealed: segments, active, synced_below: synced_below.min(active), ..Self::default() }
    }

    /// Reads the manifest of a partition directory, if it has a valid one.
    ///
    /// # Errors
    /// [`Error::Io`]. An unreadable manifest does not count as absent, because that would hide a loss.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>, Error> {
        let witness = directory.join(MANIFEST_WITNESS);
        let tag = match read_small(storage, &witness, size_of::<u32>()) {
            Ok(bytes) => bytes.try_into().ok().map(u32::from_be_bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) if matches!(error.kind(), ErrorKind::FileTooLarge | ErrorKind::InvalidInput) => None,
            Err(error) => return Err(Error::io("read", witness)(error)),
        };

        let path = directory.join(MANIFEST);
        match FORMAT.open(storage, &path).and_then(|header| Self::decode(&header.body, tag)) {
            Ok(manifest) => Ok(Some(manifest)),
            Err(Mismatch::Io(error)) if error.kind() != ErrorKind::InvalidInput => {
                Err(Error::io("read", path)(error))
            }
            Err(reason) => {
                tracing::warn!(?path, %reason, "ignoring the manifest, so a lost segment may go unnoticed");
                Ok(None)
            }
        }
    }

    /// The base offset of the active segment, unless a truncation may have deleted that segment.
    pub(crate) fn active(&self) -> Option<Offset> {
        self.truncating_to.is_none().then_some(self.active)
    }

    /// Whether the segment at `base_offset` is the active one or later, or is in one of the lists.
    pub(crate) fn explains(&self, base_offset: Offset) -> bool {
        let has =
            |list: &[SegmentSize]| list.binary_search_by_key(&base_offset, |one| one.base_offset).is_ok();
        base_offset >= self.active || has(&self.sealed) || has(self.swapped_in())
    }

    pub(crate) fn is_swapped_out(&self, base_offset: Offset) -> bool {
        self.swap.as_ref().is_some_and(|swap| swap.offsets.contains(&base_offset))
    }

    /// The new segments of the swap.
    pub(crate) fn swapped_in(&self) -> &[SegmentSize] {
        self.swap.as_ref().map_or(&[], |swap| &swap.new)
    }

    /// Applies the rule to the segments that were `found` on disk, which are sorted by base offset. It ignores a segment
    /// that it does not [explain](Self::explains), and the removal of one below the checkpointed `log_start`.
    pub(crate) fn compare(&self, found: &[SegmentSize], log_start: Option<Offset>) -> ManifestVerdict {
        let mut differences = self.differences(&self.sealed, found, log_start);
        if let Some(swap) = &self.swap {
            // Recovery completes or undoes a swap, so the log has all the old segments or all the new ones.
            let after_swap = self.differences(&self.sealed_after_swap(), found, log_start);
            let is_replaced =
                |difference: &Difference| swap.offsets.contains(&difference.recorded.base_offset);
            if !after_swap.iter().any(is_replaced) {
                // The new segments may only happen to have the sizes of old ones. So any other old one that is still
                // there must be whole.
                let is_new = |base_offset| swap.new.iter().any(|new| new.base_offset == base_offset);
                differences.retain(|old| {
                    is_replaced(old) && old.found_bytes.is_some() && !is_new(old.recorded.base_offset)
                });
                differences.extend(after_swap);
            } else if differences.iter().any(is_replaced) {
                // It has neither. Usually the swap is long complete, so the new segments are reported first.
                differences.splice(..0, after_swap);
            }
        }

        let is_loss = |difference: &&Difference| difference.found_bytes < Some(difference.recorded.bytes);
        let Some(lost) = differences.iter().find(is_loss) else {
            // `redrive abort` adds a segment to a stopped log, and so seals one that the manifest has no size for.
            let has_later =
                self.active().is_some_and(|active| found.iter().any(|one| one.base_offset > active));
            return if differences.is_empty() && !has_later {
                ManifestVerdict::Whole
            } else {
                ManifestVerdict::Stale
            };
        };
        let start = lost.recorded.base_offset;
        let next = found.iter().map(|segment| segment.base_offset).find(|base| *base >= lost.end);
        ManifestVerdict::Lost(LostSegment {
            offsets: start..next.unwrap_or(self.active),
            may_be_unsynced: lost.found_bytes.is_some() && lost.end > self.synced_below,
        })
    }

    /// The segments of `sealed` that were not `found` with their size, unless a change that has begun explains that.
    fn differences(
        &self,
        sealed: &[SegmentSize],
        found: &[SegmentSize],
        log_start: Option<Offset>,
    ) -> Vec<Difference> {
        let bytes_at = |base_offset: Offset| {
            let number = found.binary_search_by_key(&base_offset, |segment| segment.base_offset).ok()?;
            Some(found[number].bytes)
        };
        let recorded_bases = || sealed.iter().map(|segment| segment.base_offset).chain([self.active]);
        let first_left = recorded_bases().find(|base| bytes_at(*base).is_some());
        let last_left = recorded_bases().rfind(|base| bytes_at(*base).is_some());

        let mut differences = Vec::new();
        for (recorded, end) in sealed.iter().copied().zip(recorded_bases().skip(1)) {
            let base = recorded.base_offset;
            let has_earlier = first_left.is_some_and(|first| first < base);
            let has_later = last_left.is_some_and(|last| last > base);
            let is_truncated_below =
                |offset: Offset| !has_later && self.truncating_to.is_some_and(|to| to < offset);

            let found_bytes = bytes_at(base);
            let is_explained = match found_bytes {
                None if Some(end) <= log_start => true,
                None => is_truncated_below(base) || (end <= self.deleting_below && !has_earlier),
                Some(bytes) if bytes < recorded.bytes => is_truncated_below(end),
                // If a roll has failed after it wrote the manifest, the segment has stayed active.
                Some(bytes) => bytes == recorded.bytes || !has_later,
            };
            if !is_explained {
                differences.push(Difference { recorded, end, found_bytes });
            }
        }
        differences
    }

    /// The sealed segments once the swap, if there is one, is complete.
    pub(super) fn sealed_after_swap(&self) -> Vec<SegmentSize> {
        let Some(Swap { offsets, new }) = &self.swap else { return self.sealed.clone() };
        let start = self.sealed.partition_point(|segment| segment.base_offset < offsets.start);
        let end = self.sealed.partition_point(|segment| segment.base_offset < offsets.end);
        [&self.sealed[..start], new, &self.sealed[end..]].concat()
    }

    /// Whether shortening the new segments of the swap could leave the old ones, which this manifest also allows.
    pub(super) fn could_hide_loss(&self) -> bool {
        let after = self.sealed_after_swap();
        // A pass that only adds delete horizons makes a segment longer.
        let is_within_new = |old: &SegmentSize| {
            let new = after.binary_search_by_key(&old.base_offset, |new| new.base_offset);
            new.is_ok_and(|number| after[number].bytes >= old.bytes)
        };
        after != self.sealed && self.sealed.iter().all(is_within_new)
    }

    /// Whether this manifest, with its swap and its deletion complete, has the same segments as `current`.
    pub(super) fn leads_to(&self, current: &Self) -> bool {
        let sealed = self.sealed_after_swap();
        let ends = sealed.iter().skip(1).map(|next| next.base_offset).chain([self.active]);
        let deleted_count = ends.take_while(|end| *end <= self.deleting_below).count().min(sealed.len());
        self.active() == Some(current.active) && sealed[deleted_count..] == current.sealed
    }

    /// A tag that no other manifest is likely to have had.
    pub(super) fn next_tag(&self) -> u32 {
        crc32c(&self.encode(0))
    }

    /// Encodes the manifest so that it is valid with the witness's current tag, and with `next_tag`.
    pub(super) fn encode(&self, next_tag: u32) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u32(self.tag.unwrap_or(next_tag));
        body.put_u32(next_tag);
        for offset in [self.active, self.synced_below, self.deleting_below] {
            body.put_i64(offset.0);
        }
        put_segments(&mut body, &self.sealed);

        body.put_u8(self.truncating_to.is_some().into());
        if let Some(offset) = self.truncating_to {
            body.put_i64(offset.0);
        }

        body.put_u8(self.swap.is_some().into());
        if let Some(Swap { offsets, new }) = &self.swap {
            body.put_i64(offsets.start.0);
            body.put_i64(offsets.end.0);
            put_segments(&mut body, new);
        }
        FORMAT.with_prefix(&body)
    }

    fn decode(mut body: &[u8], tag: Option<u32>) -> Result<Self, Mismatch> {
        let body = &mut body;
        let old = body.try_get_u32()?.to_be_bytes();
        let new = body.try_get_u32()?.to_be_bytes();
        // A write that fails halfway leaves some bytes of each tag.
        let is_known = |(at, byte): (usize, u8)| byte == old[at] || byte == new[at];
        if !tag.is_some_and(|tag| tag.to_be_bytes().into_iter().enumerate().all(is_known)) {
            return Err(Mismatch::Unsuitable("its witness file has another tag"));
        }

        let mut manifest = Self {
            tag,
            active: get_offset(body)?,
            synced_below: get_offset(body)?,
            deleting_below: get_offset(body)?,
            sealed: get_segments(body)?,
            ..Self::default()
        };
        if body.try_get_u8()? != 0 {
            manifest.truncating_to = Some(get_offset(body)?);
        }
        if body.try_get_u8()? != 0 {
            let offsets = get_offset(body)?..get_offset(body)?;
            manifest.swap = Some(Swap { offsets, new: get_segments(body)? });
        }
        Ok(manifest)
    }
}

fn put_segments(body: &mut Vec<u8>, segments: &[SegmentSize]) {
    body.put_u32(segments.len() as u32);
    for segment in segments {
        body.put_i64(segment.base_offset.0);
        body.put_u64(segment.bytes);
    }
}

fn get_offset(body: &mut &[u8]) -> Result<Offset, Mismatch> {
    Ok(Offset(body.try_get_i64()?))
}

fn get_segments(body: &mut &[u8]) -> Result<Vec<SegmentSize>, Mismatch> {
    let mut segments = Vec::new();
    for _ in 0..body.try_get_u32()? {
        segments.push(SegmentSize { base_offset: get_offset(body)?, bytes: body.try_get_u64()? });
    }
    Ok(segments)
}
