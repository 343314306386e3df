//! The parts of a log that recovery would truncate. A log that is opened only for reading leaves them out.

use std::io;
use std::path::Path;

use crate::format::batch::FrameError;
use crate::log::LogRecovery;
use crate::log::segment::torn_tail::has_intact_batch;
use crate::log::segment::{Survivor, TruncationReason, find_survivor, search_budget};
use crate::log_dir::{LogCopy, LogDir};

/// Describes each range that log recovery would truncate, and tells whether it is only a torn tail. `copy` is a log
/// of `dir`.
pub fn truncations(dir: &LogDir, copy: &LogCopy) -> impl Iterator<Item = (String, bool)> {
    let LogRecovery { segments, dropped, .. } = &copy.recovery;
    segments.iter().filter_map(|segment| {
        let truncation = segment.cut.as_ref()?;
        let log = copy.log.view();
        let kept = log.segments().iter().find(|kept| kept.base_offset() == segment.base_offset);
        let offset = kept.and_then(|kept| kept.next_offset().ok()).unwrap_or(segment.base_offset);
        let and_later_segments = match dropped.len() {
            0 => String::new(),
            1 => " and 1 later segment".to_owned(),
            count => format!(" and {count} later segments"),
        };
        let path = copy.log.directory().join(format!("{:020}.log", segment.base_offset.0));
        let message = format!(
            "{path} at offset {offset}, byte {position}: {reason}; ignoring the last \
             {bytes} bytes of this segment{and_later_segments}, which a broker would truncate at startup",
            path = path.display(),
            position = truncation.position,
            reason = truncation.reason,
            bytes = truncation.bytes,
        );

        // A torn write ends in an incomplete batch or in zeros. It is only a tail if no later offsets are affected.
        let is_torn = matches!(
            truncation.reason,
            TruncationReason::Frame(FrameError::Incomplete { .. } | FrameError::Length { length: 0, .. })
        );
        let is_tail = dropped.is_empty() && !segment.leaves_gap;
        // A corrupt length looks the same, but for the batches after it. A running broker may have deleted the file.
        let hides_batches = || has_batch_after(dir, &path, truncation.position).unwrap_or(false);
        Some((message, is_torn && is_tail && !hides_batches()))
    })
}

/// Whether a segment has an intact batch after the bad bytes at `position`.
fn has_batch_after(dir: &LogDir, segment: &Path, position: u64) -> io::Result<bool> {
    let file = dir.storage().open(segment)?;
    if !dir.is_held() {
        return has_intact_batch(&*file, position);
    }

    // A running broker may have finished an append at `position`, which is then the first intact batch. That can also
    // happen during a search, so a second one must confirm the first.
    let search = || -> io::Result<bool> {
        let len = file.size()?;
        let survivor = find_survivor(&*file, position, len, &mut search_budget(len), &|| false)?;
        Ok(matches!(survivor, Survivor::At(found) if found > position))
    };
    Ok(search()? && search()?)
}
