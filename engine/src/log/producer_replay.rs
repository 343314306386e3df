//! Derives a log's producer state from a snapshot and the batches after it. The same replay also serves to check
//! transaction indexes against their batches.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use super::cleaned_transactions::{drop_compacted_transactions, segments_from};
use super::producer_state::reload::ReplayRange;
use super::producer_state::transactions::CompletedTransaction;
use super::producer_state::{ProducerRejection, ProducerStateManager};
use super::segment::index::AbortedTransaction;
use super::segment::segment::Segment;
use super::segment::{Frame, SegmentFileKind};
use super::state_files::read_snapshot;
use crate::format::batch::BatchFrame;
use crate::format::error::{BrokerView, Corruption, Error, Reason};
use crate::format::types::Offset;
use crate::sys::io::Storage;

/// A report of how the producer state was rebuilt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerReport {
    /// The offset of the snapshot that was loaded.
    pub snapshot: Option<Offset>,
    /// Snapshots that could not be used, each with the reason.
    pub unusable: Vec<(Offset, String)>,
    /// The number of batches replayed after the snapshot.
    pub replayed_batches: u64,
}

/// The range of offsets for which a producer state is rebuilt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    pub(crate) log_start: Offset,
    /// The end offset, at a batch boundary.
    pub(crate) end: Offset,
    /// The highest offset of a snapshot that may be loaded, usually the high watermark. A snapshot omits the
    /// transactions that have ended. A later one would thus hide those whose markers are not replicated yet, although
    /// they must still hold back the last stable offset.
    pub(crate) snapshot_max: Offset,
}

/// Rebuilds the producer state for a part of a log, and changes no file. Segments after that part are only searched for
/// signs of compaction.
///
/// `snapshots` has the offsets of the directory's snapshots. `producers` is empty, or is an earlier state from which
/// the replay continues unless there is a newer snapshot.
pub(crate) fn producers_at(
    storage: &dyn Storage,
    directory: &Path,
    snapshots: &BTreeSet<Offset>,
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
    extent: Extent,
    now_ms: i64,
) -> Result<(), Error> {
    if !(extent.log_start.next()..=extent.end).contains(&producers.map_end_offset()) {
        producers.truncate_fully_and_start_at(extent.log_start);
    }
    let replayed_up_to = producers.map_end_offset();
    let newest_first = snapshots.range(..=extent.snapshot_max).rev().copied();
    let candidates = newest_first.take_while(|offset| *offset > replayed_up_to);
    load(storage, directory, producers, candidates, now_ms)?;
    drop_compacted_transactions(producers, segments)?;
    let before = segments.partition_point(|segment| segment.base_offset() < extent.end);
    replay(producers, &segments[..before], extent, |_, _, _| Ok(()))?;
    Ok(())
}

/// Loads the first readable snapshot of the candidates.
pub(super) fn load(
    storage: &dyn Storage,
    directory: &Path,
    producers: &mut ProducerStateManager,
    candidates: impl Iterator<Item = Offset>,
    now_ms: i64,
) -> Result<ProducerReport, Error> {
    let mut report = ProducerReport::default();
    for offset in candidates {
        match read_snapshot(storage, directory, offset)? {
            Ok(snapshot) => {
                producers.load_snapshot(&snapshot, offset, now_ms);
                report.snapshot = Some(offset);
                break;
            }
            Err(reason) => report.unusable.push((offset, reason)),
        }
    }
    Ok(report)
}

/// Replays the batches from the end offset of `producers` to the end of `extent`, and returns their number.
///
/// It calls `before_segment` for each segment that starts above the first replayed offset. The arguments are the state,
/// the segment's base offset, and whether compaction has removed any record from the range replayed so far.
pub(super) fn replay(
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
    extent: Extent,
    mut before_segment: impl FnMut(&mut ProducerStateManager, Offset, bool) -> Result<(), Error>,
) -> Result<u64, Error> {
    let mut batches = 0;
    let range = ReplayRange::new(producers, extent.log_start, extent.end);
    let mut next_offset = range.from;
    let mut has_gaps = false;
    let to_replay = if range.is_empty() { &segments[..0] } else { segments_from(segments, range.from) };
    for segment in to_replay {
        if segment.base_offset() > range.from {
            producers.set_map_end_offset(segment.base_offset());
            has_gaps |= segment.base_offset() > next_offset;
            before_segment(producers, segment.base_offset(), has_gaps)?;
        }

        let path = segment.path(SegmentFileKind::Log);
        segment.visit_before_torn_tail(range.from, |found| {
            let Frame::Batch(frame) = &found.frame else { return Ok(ControlFlow::Continue(())) };
            if frame.base_offset() >= range.end {
                return Ok(ControlFlow::Break(()));
            }
            has_gaps |= frame.base_offset() > next_offset || !frame.is_full();
            next_offset = frame.last_offset().next();
            if range.contains(frame.base_offset(), frame.last_offset()) {
                batches += 1;
                observe(producers, frame, &path, found.position)?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
    }
    producers.set_map_end_offset(range.end);
    Ok(batches)
}

/// Checks transaction indexes against their batches, and returns the base offsets of the segments with a wrong index.
/// For each of those, it passes the right entries to `correct`. `producers` is the state at the start of the first
/// segment. Batches below the log start offset are ignored, as in recovery.
///
/// Without this check, a missing entry looks like a committed transaction.
pub(crate) fn check_transaction_indexes(
    producers: &mut ProducerStateManager,
    segments: &[Arc<Segment>],
    log_start: Offset,
    mut correct: impl FnMut(&Arc<Segment>, Vec<AbortedTransaction>) -> Result<(), Error>,
) -> Result<Vec<Offset>, Error> {
    let mut wrong = Vec::new();
    for segment in segments {
        let path = segment.path(SegmentFileKind::Log);
        let mut expected = Vec::new();
        let mut is_wrong = false;
        let mut entries = segment.aborted_transactions_from(log_start)?.peekable();
        segment.visit_before_torn_tail(segment.base_offset().max(log_start), |found| {
            let Frame::Batch(frame) = &found.frame else { return Ok(ControlFlow::Continue(())) };
            let ended = observe(producers, frame, &path, found.position)?;
            let last_offset = frame.last_offset();

            // An entry that ends before this batch has no marker at its offset.
            while entries.next_if(|entry| entry.last_offset < last_offset).is_some() {
                is_wrong = true;
            }
            let entry = entries.next_if(|entry| entry.last_offset == last_offset);
            let stable = producers.first_undecided_offset().unwrap_or(last_offset.next());
            // Compare the transaction that this batch has ended, if any, with the index entry at its offset, if any.
            is_wrong |= match (&ended, entry) {
                (None, None) => false,
                // This entry may still be right: the cleaner removes aborted records first, and keeps the marker and
                // the entry for a while. The removed records may also have been the oldest open transaction, so a lower
                // stable offset is accepted.
                (None, Some(entry)) => !is_marker_of(&entry, frame) || entry.last_stable_offset > stable,
                (Some(ended), Some(entry)) => {
                    let is_same_abort = ended.is_aborted && is_marker_of(&entry, frame);
                    !is_same_abort
                        || entry.first_offset > ended.first_offset
                        || entry.last_stable_offset > stable
                }
                // An abort needs an entry, and a commit has none.
                (Some(ended), None) => ended.is_aborted,
            };
            if let Some(aborted) = ended.as_ref().and_then(CompletedTransaction::aborted) {
                expected.push(aborted);
            }
            Ok(ControlFlow::Continue(()))
        })?;

        // An entry that is left over ends after the segment's last batch.
        if is_wrong || entries.next().is_some() {
            correct(segment, expected)?;
            wrong.push(segment.base_offset());
        }
    }
    Ok(wrong)
}

/// Whether `frame`, the batch at the entry's last offset, can be the entry's marker.
fn is_marker_of(entry: &AbortedTransaction, frame: &BatchFrame<'_>) -> bool {
    frame.is_control() && frame.producer_id() == entry.producer_id
}

/// Applies a stored batch to the producer state, and returns the transaction that it ended.
///
/// # Errors
/// [`Error::Corrupt`] for a batch that no correct leader writes. A broker refuses to load such a partition too.
pub(crate) fn observe(
    producers: &mut ProducerStateManager,
    frame: &BatchFrame<'_>,
    path: &Path,
    position: u64,
) -> Result<Option<CompletedTransaction>, Error> {
    producers.read_idle_ahead(frame.producer_id())?;
    producers.replay_batch(frame).map_err(|rejection| {
        Corruption {
            path: path.to_path_buf(),
            offset: frame.base_offset(),
            position,
            reason: match rejection {
                ProducerRejection::Records(fault) if fault.is_unsupported() => Reason::records(fault),
                _ => Reason::Producer(rejection.to_string()),
            },
            transactional_id: None,
            broker: BrokerView::RefusesToLoad,
        }
        .into_error()
    })
}
