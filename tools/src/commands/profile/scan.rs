//! Reads the loaded partitions again, in parallel, for the statistics that a load does not keep.

use std::num::NonZero;
use std::time::Duration;

use redrive::batch::Limits;
use redrive::inspect::IdHistory;
use redrive::internals::read_small;
use redrive::io::FileSystem;
use redrive::log::LogListing;
use redrive::log_dir::PinnedLog;
use redrive::log_dir::files::OffsetCheckpoint;
use redrive::replay::ReplayedPartition;

use super::history::{History, Layout};
use super::latest::{Context, Latest};
use crate::failure::Failure;
use crate::input::load::Load;
use crate::load_model::Work;
use crate::output::text::age;
use crate::parallel::{parallel_map, threads_or_cores};

/// A cleaner counts as stalled if compaction has been due for this long.
const STALLED_AFTER: Duration = Duration::from_secs(3600);
const CHECKPOINT_BYTES_MAX: usize = 64 << 20;

/// The statistics of one loaded partition.
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) partition: i32,
    /// The whole log.
    pub(super) work: Work,
    pub(super) latest: Latest,
    pub(super) history: History,
    /// The size of the active segment. It is unknown for a mirror, which has its own segment boundaries.
    pub(super) active_bytes: Option<u64>,
    /// How long compaction has been due, if the cleaner is stalled.
    pub(super) stalled: Option<Duration>,
    /// The error that left the statistics incomplete.
    pub(super) error: Option<String>,
}

/// The inputs of the scans.
pub(super) struct Scanner<'a> {
    pub(super) load: &'a Load,
    pub(super) context: Context<'a>,
    pub(super) limits: Limits,
    /// For a mirror, the size of the brokers' segments.
    pub(super) mirrored_segment_bytes: Option<u64>,
}

impl Scanner<'_> {
    /// Scans the partitions that were not refused, in the order of the load. Read errors go to [`Scan::error`].
    pub(super) fn run(&self, logs: &[Option<PinnedLog>]) -> Result<Vec<Scan>, Failure> {
        let partitions: Vec<_> = self.load.loaded.partitions.iter().zip(logs).collect();
        let threads = threads_or_cores(NonZero::new(self.load.loaded.threads));
        let scans = parallel_map(&partitions, threads, |(outcome, log)| self.scan(outcome, log.as_ref()))?;
        self.load.check_interrupt()?;
        Ok(scans.into_iter().flatten().collect())
    }

    fn scan(&self, outcome: &ReplayedPartition, log: Option<&PinnedLog>) -> Option<Scan> {
        let (map, stats) = outcome.result.as_ref().ok()?;
        let (name, partition) = (&outcome.topic_partition, outcome.topic_partition.partition);
        let mut scan = Scan { partition, ..Scan::default() };
        let mut read = || -> Result<(), Box<dyn std::error::Error>> {
            scan.latest =
                self.load.read_map((partition, map), |map| Latest::read(partition, map, &self.context))?;
            let PinnedLog { snapshot, storage, .. } = log.ok_or("its segments can no longer be listed")?;
            scan.active_bytes = self
                .mirrored_segment_bytes
                .is_none()
                .then(|| snapshot.segments.last().map_or(0, |last| last.len));
            let closed_bytes = snapshot
                .bytes()
                .saturating_sub(scan.active_bytes.or(self.mirrored_segment_bytes).unwrap_or(0));
            let layout = Layout { segments: &snapshot.segments, closed_bytes, end: stats.log_end_offset };
            let records = IdHistory::new(&**storage, snapshot).until(outcome).limits(self.limits.clone());
            let records = records.cancel(self.context.cancel.clone());
            scan.history = History::read(partition, &records, &layout, &mut scan.latest)?;
            if scan.active_bytes.is_some() && scan.history.cleanable.records > 0 {
                let overdue = due_since(snapshot, &scan.history).and_then(|ms| age(ms, self.context.now_ms));
                scan.stalled = overdue.filter(|overdue| *overdue >= STALLED_AFTER);
            }
            Ok(())
        };
        scan.error = read().err().map(|error| format!("{name}: {error}"));
        let counted = scan.latest.work + scan.history.cleanable + scan.history.active;
        scan.work = Work { records: stats.records, bytes: stats.bytes, ids: map.len() as u64, ..counted };
        Some(scan)
    }
}

/// Returns the time of the segment roll that took the log over the default `min.cleanable.dirty.ratio` of 0.5.
fn due_since(log: &LogListing, history: &History) -> Option<i64> {
    let checkpoint = log.directory.with_file_name("cleaner-offset-checkpoint");
    let checkpoint = read_small(&FileSystem, &checkpoint, CHECKPOINT_BYTES_MAX).ok();
    let cleaned =
        checkpoint.and_then(|bytes| OffsetCheckpoint::parse(&bytes).ok()?.get(&log.topic_partition));
    let first_dirty = history.last_gap.max(cleaned.map_or(0, |offset| offset.0));
    let (mut clean, mut dirty) = (0, 0);
    log.segments.iter().zip(history.first_ms.iter().skip(1)).find_map(|(segment, rolled_ms)| {
        *(if segment.base_offset.0 < first_dirty { &mut clean } else { &mut dirty }) += segment.len;
        rolled_ms.filter(|ms| dirty > clean && *ms >= 0)
    })
}
