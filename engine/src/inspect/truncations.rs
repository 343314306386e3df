//! The parts of a log that recovery would truncate. A log that is opened only for reading leaves them out.

use crate::batch::FrameError;
use crate::log::LogRecovery;
use crate::log_dir::LogCopy;
use crate::segment::TruncationReason;

/// Describes each range that log recovery would truncate, and tells whether it is only a torn tail.
pub fn truncations(copy: &LogCopy) -> impl Iterator<Item = (String, bool)> {
    let LogRecovery { segments, dropped, .. } = &copy.recovery;
    segments.iter().filter_map(|segment| {
        let cut = segment.cut.as_ref()?;
        let log = copy.log.view();
        let kept = log.pinned_segments().iter().find(|kept| kept.base_offset() == segment.base_offset);
        let later = match dropped.len() {
            0 => String::new(),
            1 => " and 1 later segment".to_owned(),
            count => format!(" and {count} later segments"),
        };
        let message = format!(
            "{}/{:020}.log at offset {}, byte {}: {}; ignoring the last {} bytes of this segment{later}, which a \
             broker would truncate at startup",
            copy.log.directory().display(),
            segment.base_offset.0,
            kept.and_then(|kept| kept.next_offset().ok()).unwrap_or(segment.base_offset),
            cut.position,
            cut.reason,
            cut.bytes,
        );
        // A torn write ends in an incomplete batch or in zeros. It is only a tail if no later offsets are affected.
        let is_torn = matches!(cut.reason, TruncationReason::Frame(FrameError::Incomplete { .. } | FrameError::Length { length: 0, .. }));
        Some((message, is_torn && dropped.is_empty() && !segment.leaves_gap))
    })
}
