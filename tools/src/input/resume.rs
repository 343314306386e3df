//! Finds the offset at which a consumer can continue after a corrupt batch.
//!
//! A broker looks up an offset in the segment's index, and from there follows the batches' length fields up to the first
//! batch whose last offset is high enough. It checks no CRC on the way. So it passes a corrupt batch only if that
//! batch's length and last offset are still usable. Otherwise the lookup must begin after the damage.

use std::fs;
use std::path::Path;

use redrive::internals::{Frame, Next, SegmentFileName, SegmentReader, read_small};
use redrive::io::{FileSystem, Storage};
use redrive::types::Offset;

const READ_BYTES: usize = 64 << 10;
/// An index of the default size has 10 MiB.
const INDEX_BYTES_MAX: usize = 256 << 20;

/// The first offset after the bad batch at `position` that a broker can serve. `None` if the files show none.
pub(crate) fn offset_after_damage(segment: &Path, position: u64) -> Option<Offset> {
    next_intact_batch(segment, position)
        .or_else(|| next_index_entry(segment, position))
        .or_else(|| next_segment(segment))
}

/// The base offset of the next intact batch, or the log end offset, if a lookup gets there from `position`.
fn next_intact_batch(segment: &Path, position: u64) -> Option<Offset> {
    let len = fs::metadata(segment).ok().map(|file| file.len()).filter(|len| *len > position)?;
    let mut reader = SegmentReader::unbounded(FileSystem.open(segment).ok()?, segment, len, READ_BYTES);
    reader.skip_to(position);

    // The highest offset that the corrupt batches claim to have.
    let mut claimed: Option<Offset> = None;
    loop {
        match reader.next().ok()? {
            Next::Frame(at) => {
                let Frame::Batch(frame) = at.frame else { return None };
                // The first batch is bad even if its CRC matches.
                if claimed.is_some() && frame.verify().is_ok() {
                    return Some(frame.base_offset()).filter(|base| Some(*base) > claimed);
                }
                claimed = claimed.max(Some(frame.last_offset()));
            }
            Next::End => return next_segment(segment).or(claimed.map(Offset::next)),
            Next::Bad(_) => return None,
        }
    }
}

/// The offset of the first index entry that points after `position`.
fn next_index_entry(segment: &Path, position: u64) -> Option<Offset> {
    let index = read_small(&FileSystem, &segment.with_extension("index"), INDEX_BYTES_MAX).ok()?;
    let (fields, _) = index.as_chunks();
    let (entries, _) = fields.as_chunks();
    let [relative_offset, _] =
        entries.iter().find(|[_, at]| u64::from(u32::from_be_bytes(*at)) > position)?;
    base_offset(segment)?.0.checked_add(u32::from_be_bytes(*relative_offset).into()).map(Offset)
}

fn next_segment(segment: &Path) -> Option<Offset> {
    let own = base_offset(segment)?;
    let files = fs::read_dir(segment.parent()?).ok()?.flatten();
    files.filter_map(|file| base_offset(&file.path())).filter(|base| *base > own).min()
}

/// The offset in the name of a `.log` file.
fn base_offset(path: &Path) -> Option<Offset> {
    let name =
        path.file_name()?.to_str().filter(|_| path.extension().is_some_and(|suffix| suffix == "log"))?;
    Some(SegmentFileName::parse(name)?.offset)
}
