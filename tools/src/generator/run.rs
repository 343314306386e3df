//! Writes the partitions of a generated log in parallel, while reporting progress to an [`Observer`] that may cancel
//! the run.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use redrive::internals::{ColdSort, map_with_progress};
use redrive::producer_state::ProducerEntry;

use super::error::GenerateError;
use super::meter::Meter;
use super::plan::Assignment;
use super::segments::{Destination, LogWriter};
use super::summary::{PartitionSummary, Summary};
use super::workload::Workload;

/// Progress of a generator run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// Bytes of log files written.
    pub bytes: u64,
    /// Estimated total bytes; exact in the last report.
    pub bytes_total: u64,
    /// Records written.
    pub records: u64,
    /// Ids whose last record was written, those with tombstones included.
    pub ids: u64,
    /// Partitions done.
    pub partitions: usize,
    /// Total number of partitions.
    pub partitions_total: usize,
    /// Time since the first byte.
    pub elapsed: Duration,
}

/// Receives progress on the calling thread, and can cancel the run.
pub trait Observer {
    /// Called about ten times per second. [`ControlFlow::Break`] stops the run within milliseconds with
    /// [`GenerateError::Cancelled`], and deletes its files.
    fn progress(&mut self, progress: &Progress) -> ControlFlow<()>;

    /// Called by [`generate_into`](super::generate_into) with the backup of the old log, before replacing it.
    fn backed_up(&mut self, _backup: &Path) {}
}

/// Ignores progress and never cancels.
impl Observer for () {
    fn progress(&mut self, _progress: &Progress) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

/// A partition that was written.
#[derive(Debug)]
pub(super) struct WrittenPartition {
    pub(super) summary: PartitionSummary,
    /// Base offsets of its segments.
    pub(super) bases: Vec<i64>,
    pub(super) producers: Vec<ProducerEntry>,
}

/// Collects the counts of all partitions.
pub(super) fn summarize(written: Vec<WrittenPartition>) -> Summary {
    Summary { partitions: written.into_iter().map(|written| written.summary).collect() }
}

/// Finds the partition of every id, and regularly lets the observer cancel.
///
/// # Errors
/// As [`Workload::assignment`].
pub(super) fn assign(
    workload: &impl Workload,
    observer: &mut dyn Observer,
) -> Result<Assignment, GenerateError> {
    let layout = workload.layout();
    let progress = Progress {
        bytes_total: layout.bytes,
        partitions_total: layout.partitions.get() as usize,
        ..Progress::default()
    };
    workload.assignment(|| observer.progress(&progress))
}

/// Writes every partition to its destination, largest first. All files are on disk when this returns.
///
/// # Errors
/// The error of the first failed partition; [`GenerateError::Cancelled`].
pub(super) fn write_all(
    workload: &impl Workload,
    assignment: &Assignment,
    destinations: &[Destination],
    observer: &mut dyn Observer,
) -> Result<Vec<WrittenPartition>, GenerateError> {
    let layout = workload.layout();
    let meter = Meter::default();
    let started = Instant::now();
    let mut order: Vec<usize> = (0..destinations.len()).collect();
    order.cold_sort_by_key(|&partition| std::cmp::Reverse(assignment.partitions[partition].len()));

    let progress = || Progress {
        bytes: meter.bytes.load(Ordering::Relaxed),
        bytes_total: layout.bytes.max(meter.bytes.load(Ordering::Relaxed)),
        records: meter.records.load(Ordering::Relaxed),
        ids: meter.ids.load(Ordering::Relaxed),
        partitions: meter.partitions.load(Ordering::Relaxed),
        partitions_total: destinations.len(),
        elapsed: started.elapsed(),
    };
    let write = |partition: usize| -> Result<WrittenPartition, GenerateError> {
        meter.check()?;
        let destination = &destinations[partition];
        let mut log = LogWriter::new(Some(destination.clone()), layout.segment_bytes)?;
        let (summary, producers) =
            workload.write(partition as u32, assignment, &mut log, destination.leader_epoch, &meter)?;
        let bases = log.finish()?;
        meter.partitions.fetch_add(1, Ordering::Relaxed);
        Ok(WrittenPartition { summary, bases, producers })
    };
    let report = |partitions_done| {
        // The final report comes below, with the exact total.
        if partitions_done < destinations.len() && observer.progress(&progress()).is_break() {
            meter.stop();
        }
    };

    let mut results = map_with_progress(&order, layout.threads, report, |&partition| {
        write(partition).inspect_err(|_| meter.stop())
    });

    // One partition's failure cancels the others. Sort the cancellations last (`false` sorts before `true`), so that
    // the failure is the error that is returned.
    results.cold_sort_by_key(|result| matches!(result, Err(GenerateError::Cancelled)));
    let mut written = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    meter.check()?;

    let end = Progress { bytes_total: meter.bytes.load(Ordering::Relaxed), ..progress() };
    if observer.progress(&end).is_break() {
        return Err(GenerateError::Cancelled);
    }
    written.cold_sort_by_key(|written| written.summary.partition);
    Ok(written)
}
