//! Refuses to rebuild producer state over a control record that this release does not know.
//!
//! A newer Kafka may define a control record that changes producer state, as KIP-1279 does. Recovery would write a
//! producer snapshot without that change, and the broker that wrote the log would then trust the snapshot.

use std::ops::ControlFlow;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{BatchFrame, ControlRecord, ControlRecordType, Decompressor, Limits};
use redrive::internals::{Frame, Segment, SegmentFileState};
use redrive::io::FileSystem;
use redrive::log::LogListing;

/// Fails if the segments that recovery would replay have a control record of an unknown type. After a clean shutdown,
/// recovery replays nothing, so nothing is read.
pub(super) fn check(log: &LogListing) -> Result<(), Error> {
    if log.recovery.clean_shutdown {
        return Ok(());
    }

    // Recovery replays the segment that contains the recovery point, and all later ones.
    let recovery_point = log.recovery.recovery_point.as_broker();
    let first =
        log.segments.partition_point(|segment| segment.base_offset <= recovery_point).saturating_sub(1);
    for info in &log.segments[first..] {
        let mut unknown = None;
        let segment =
            Segment::open(Arc::new(FileSystem), &log.directory, info.base_offset, SegmentFileState::Live);
        // Recovery itself reports what cannot be read, and truncates the log there.
        let _ = segment.and_then(|segment| {
            segment.visit_before_torn_tail(info.base_offset, |found| {
                if let Frame::Batch(frame) = &found.frame {
                    unknown = unknown_type(frame).map(|code| (frame.base_offset(), code));
                }
                Ok(if unknown.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
            })
        });

        if let Some((offset, code)) = unknown {
            let reason = format!(
                "offset {offset} has a control record of the unknown type {code}, which may change the state of producers; \
                 let the broker that wrote it recover this partition"
            );
            return Err(Error::NotRead { path: info.path.clone(), reason });
        }
    }
    Ok(())
}

/// Returns the type code of the batch's control record, if that type is unknown.
fn unknown_type(frame: &BatchFrame<'_>) -> Option<i16> {
    // A control batch with a producer id is one of that producer's transaction markers, and so is known.
    if !frame.is_control() || frame.producer_id().is_some() {
        return None;
    }
    let mut decompressor = Decompressor::new();
    let batch = frame.verify().ok()?;
    let record = batch.records(&mut decompressor, &Limits::default()).ok()?.next()?.ok()?;
    match ControlRecord::parse(&record).ok()?.kind {
        ControlRecordType::Unknown(code) => Some(code),
        _ => None,
    }
}
