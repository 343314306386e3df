//! The parts of a log that recovery would truncate. A log that is opened only for reading leaves them out.

use crate::batch::FrameError;
use crate::log::LogRecovery;
use crate::log_dir::LogCopy;
use crate::segment::TruncationReason;

/// Describes each range that log recovery would truncate, and tells whether it is only a torn tail.
pub fn truncations(copy: &LogCopy) -> impl Iterator<Item = (String, bool)> {
    let LogRecovery { segments, dropped, .. } = &copy.recovery;
    segments.iter().filter_map(|segment| {
        let truncation = segment.cut.as_ref()?;
        let log = copy.log.view();
        let kept = log.pinned_segments().iter().find(|kept| kept.base_offset() == segment.base_offset);
        let offset = kept.and_then(|kept| kept.next_offset().ok()).unwrap_or(segment.base_offset);
        let and_later_segments = match dropped.len() {
            0 => String::new(),
            1 => " and 1 later segment".to_owned(),
            count => format!(" and {count} later segments"),
        };
        let message = format!(
            "{directory}/{base_offset:020}.log at offset {offset}, byte {position}: {reason}; ignoring the last \
             {bytes} bytes of this segment{and_later_segments}, which a broker would truncate at startup",
            directory = copy.log.directory().display(),
            base_offset = segment.base_offset.0,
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
        Some((message, is_torn && is_tail))
    })
}
