//! Runs a verification: checks the log directories themselves, then their partitions in parallel, then compares the
//! replicas.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::finding::{FindingKind, Severity};
use super::kraft::check_disks;
use super::partition::verify_partition;
use super::report::{Findings, Location, PartitionReport, VerifyReport};
use super::root::{RootOffsets, check_absent_partitions};
use super::walk::VerifyContext;
use crate::format::batch::Limits;
use crate::format::error::Error;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::TopicPartition;
use crate::log::LeaderEpochCheckpoint;
use crate::log_dir::files::layout::LEADER_EPOCHS;
use crate::log_dir::view::Origin;
use crate::log_dir::{Cluster, DirectoryName, LogDir, NoticeKind, PartitionDir};
use crate::repair::inspect::assignment::{Assignments, METADATA_LOG};
use crate::repair::inspect::scan::{Scan, Watch};
use crate::runtime::pool::map_with_progress;
use crate::sys::cold::{ColdCollect, ColdSort};
use crate::sys::io::Storage;

/// Kafka accepts a timestamp this far ahead of its clock (`message.timestamp.after.max.ms` from 4.0).
const CLOCK_SKEW_MS: i64 = 3_600_000;

/// Progress of a verification.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyProgress {
    /// Log bytes checked so far.
    pub bytes: u64,
    /// Total log bytes when the verification started.
    pub bytes_total: u64,
    /// Partitions that are done.
    pub partitions: usize,
    /// Total number of partitions.
    pub partitions_total: usize,
    /// Time since the check began.
    pub elapsed: Duration,
}

/// Configures and runs a verification of log directories.
///
/// A run reads each log byte once, and decompresses and parses each record. Each thread holds a read buffer,
/// the largest decompressed batch, the indexes of one segment and the producer state of one partition.
#[derive(Debug)]
pub struct Verify {
    limits: Limits,
    dirs: Vec<LogDir>,
    /// Selected partitions, each with its index into `dirs`.
    partitions: Vec<(usize, PartitionDir)>,
    /// Whether a topic or partitions were chosen.
    is_filtered: bool,
    threads: NonZero<usize>,
    /// A timestamp after this Unix time in ms is in the future.
    future_ms: i64,
}

impl Verify {
    /// Opens log directories or partition directories. Repeated paths are checked once.
    ///
    /// # Errors
    /// See [`LogDir::open`].
    pub fn open<P: AsRef<Path>>(
        storage: Arc<dyn Storage>,
        directories: impl IntoIterator<Item = P>,
    ) -> Result<Self, Error> {
        let mut dirs = Vec::new();
        for directory in directories {
            dirs.push(LogDir::open(Arc::clone(&storage), directory.as_ref())?);
        }
        Ok(Self::new(dirs))
    }

    pub(super) fn new(dirs: Vec<LogDir>) -> Self {
        let mut partitions: Vec<(usize, PartitionDir)> = Vec::new();
        for (number, dir) in dirs.iter().enumerate() {
            partitions.extend(dir.partitions().iter().map(|partition| (number, partition.clone())));
            let path = dir.root().join(METADATA_LOG);
            if !dir.is_single_partition() && dir.storage().resolve(&path).is_ok() {
                partitions.push((
                    number,
                    PartitionDir { topic_partition: TopicPartition::new("__cluster_metadata", 0), path },
                ));
            }
        }
        partitions.cold_sort_by(|(_, a), (_, b)| a.cmp(b));
        partitions.dedup_by(|(_, a), (_, b)| a.path == b.path);
        let threads = thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
        Self { limits: Limits::default(), dirs, partitions, is_filtered: false, threads, future_ms: i64::MAX }
    }

    /// Checks only this topic.
    pub fn topic(mut self, topic: &str) -> Self {
        self.partitions.retain(|(_, partition)| partition.topic_partition.topic == topic);
        self.is_filtered = true;
        self
    }

    /// Checks only these partition numbers.
    pub fn partitions(mut self, numbers: &[i32]) -> Self {
        self.partitions.retain(|(_, partition)| numbers.contains(&partition.topic_partition.partition));
        self.is_filtered = true;
        self
    }

    /// Sets the maximum number of threads; each checks one partition at a time. Default: available cores.
    pub fn threads(mut self, threads: NonZero<usize>) -> Self {
        self.threads = threads;
        self
    }

    /// Sets the decompression limits. A batch that exceeds them is reported as [`FindingKind::NotChecked`].
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets the current Unix time in ms, to report a [`FindingKind::FutureTimestamp`]. By default none is reported.
    pub fn now(mut self, now_ms: i64) -> Self {
        self.future_ms = now_ms.saturating_add(CLOCK_SKEW_MS);
        self
    }

    /// The selected partitions.
    pub fn selected(&self) -> impl Iterator<Item = &PartitionDir> {
        self.partitions.iter().map(|(_, partition)| partition)
    }

    /// Runs the checks. `progress` is called on the calling thread, periodically and once at the end.
    ///
    /// # Errors
    /// [`Error::Cancelled`] soon after `cancel` is set, or [`Error::ClusterMismatch`]. Corrupt and unreadable files
    /// are findings, not errors.
    pub fn run(
        &self,
        cancel: &AtomicBool,
        progress: &mut dyn FnMut(&VerifyProgress),
    ) -> Result<VerifyReport, Error> {
        let no_watch = None;
        let (report, _) = self.run_watching(cancel, no_watch, progress)?;
        Ok(report)
    }

    /// As [`run`](Self::run). A `watch` names the transactional producers of the data partitions. With one, this also
    /// returns a scan of each `__transaction_state` directory, which has what its records say about those producers.
    pub(super) fn run_watching<'w>(
        &self,
        cancel: &AtomicBool,
        watch: Option<&'w Watch<'w>>,
        progress: &mut dyn FnMut(&VerifyProgress),
    ) -> Result<(VerifyReport, BTreeMap<PathBuf, Scan<'w>>), Error> {
        let began = Instant::now();
        let cluster = Cluster::new(&self.dirs)?;
        let mut findings = Findings::new(None);
        let checkpoints = self.check_log_directories(cancel, &mut findings)?;

        let group_partitions = self.group_partitions();
        let (order, bytes_total) = self.largest_first();
        let bytes = AtomicU64::new(0);
        let report_progress = |partitions| {
            let bytes = bytes.load(Ordering::Relaxed).min(bytes_total);
            let elapsed = began.elapsed();
            progress(&VerifyProgress {
                bytes,
                bytes_total,
                partitions,
                partitions_total: order.len(),
                elapsed,
            });
        };
        let reports = map_with_progress(&order, self.threads, report_progress, |&number| {
            let (dir_index, partition) = &self.partitions[number];
            let dir = &self.dirs[*dir_index];
            let context = VerifyContext {
                storage: &**dir.storage(),
                limits: &self.limits,
                cancel,
                bytes: &bytes,
                group_partitions,
                future_ms: self.future_ms,
            };
            let name = &partition.topic_partition;
            let watch = watch.filter(|_| name.topic == TRANSACTION_STATE_TOPIC);
            let mut scan = watch.map(|watch| Scan::new(watch, name.partition));
            let report = verify_partition(context, dir, partition, &checkpoints[dir.root()], scan.as_mut())?;
            Ok((report, scan.map(|scan| (partition.path.clone(), scan))))
        });
        let (mut reports, scans): (Vec<_>, Vec<_>) = reports.into_iter().collect::<Result<_, Error>>()?;
        if cancel.load(Ordering::Relaxed) {
            return Err(Error::Cancelled);
        }

        reports.cold_sort_by(|a, b| (&a.topic_partition, &a.path).cmp(&(&b.topic_partition, &b.path)));
        for replicas in reports.chunk_by_mut(|a, b| a.topic_partition == b.topic_partition) {
            compare_replicas(&cluster, &checkpoints, replicas, &mut findings);
        }

        let (findings, left_out) = findings.finish();
        let is_moving = self.dirs.iter().any(LogDir::is_held);
        let report = VerifyReport { partitions: reports, findings, left_out, is_moving };
        tracing::info!(bytes = bytes_total, errors = report.errors(), elapsed = ?began.elapsed(), "verified log directories");
        Ok((report, scans.into_iter().flatten().cold_collect()))
    }

    /// Checks everything in the log directories except their active partitions. Returns the checkpointed offsets of
    /// each log directory.
    fn check_log_directories(
        &self,
        cancel: &AtomicBool,
        findings: &mut Findings,
    ) -> Result<BTreeMap<&Path, RootOffsets>, Error> {
        // A partition directory and its log directory may both have been given. Check each log directory only once.
        let mut checkpoints: BTreeMap<&Path, RootOffsets> = BTreeMap::new();
        let (single, whole): (Vec<_>, Vec<_>) = self.dirs.iter().partition(|dir| dir.is_single_partition());
        // The log directories that were given as a whole.
        let mut disks: Vec<&LogDir> = Vec::new();
        for dir in whole.into_iter().chain(single) {
            if let Entry::Vacant(entry) = checkpoints.entry(dir.root()) {
                entry.insert(RootOffsets::read(&**dir.storage(), dir, findings));
                if !dir.is_single_partition() {
                    disks.push(dir);
                }
            }
        }

        check_disks(&disks, findings);
        check_absent_partitions(&disks, findings);
        if !self.is_filtered {
            for dir in disks.iter().filter(|dir| !dir.is_held()) {
                self.check_inactive_replicas(dir, cancel, findings)?;
            }
        }
        Ok(checkpoints)
    }

    /// The partition count of `__consumer_offsets`. It can only grow, so the highest that any node knows is the newest.
    fn group_partitions(&self) -> Option<NonZero<u32>> {
        let mut partitions =
            self.partitions.iter().filter(|(_, one)| one.topic_partition.topic == CONSUMER_OFFSETS_TOPIC);
        let topic_id =
            partitions.find_map(|(dir, partition)| Assignments::topic_id(&self.dirs[*dir], partition))?;
        // Several partition directories of one log directory share its metadata log.
        let roots: BTreeMap<_, _> = self.dirs.iter().map(|dir| (dir.root(), dir)).cold_collect();
        roots.values().filter_map(|dir| Assignments::read(dir).ok()??.partition_count(topic_id)).max()
    }

    /// Reports those faults in `-stray`, `-future` and `-delete` directories that stop a broker at startup. Other
    /// faults do not matter, because no client reads such a replica.
    fn check_inactive_replicas(
        &self,
        dir: &LogDir,
        cancel: &AtomicBool,
        findings: &mut Findings,
    ) -> Result<(), Error> {
        let bytes = AtomicU64::new(0);
        let context = VerifyContext {
            storage: &**dir.storage(),
            limits: &self.limits,
            cancel,
            bytes: &bytes,
            group_partitions: None,
            future_ms: i64::MAX,
        };
        for notice in dir.notices() {
            if !matches!(notice.kind, NoticeKind::Stray | NoticeKind::Future | NoticeKind::DeleteMarked) {
                continue;
            }
            let name = notice.path.file_name().and_then(|name| DirectoryName::parse(name.to_str()?));
            let Some(DirectoryName { topic_partition, .. }) = name else { continue };
            let partition = PartitionDir { topic_partition, path: notice.path.clone() };

            let report = verify_partition(context, dir, &partition, &RootOffsets::default(), None)?;
            if let Some(finding) = report.findings.iter().find(|finding| finding.stops_startup()) {
                findings
                    .push(Location::file(&notice.path), FindingKind::InactiveReplica(finding.to_string()));
            } else if let Some(finding) = report.findings.iter().find(|finding| finding.is_unreadable()) {
                findings.push(Location::file(&finding.path), finding.kind.clone());
            }
        }
        Ok(())
    }

    /// Returns the indexes of the partitions, largest first to balance the threads, and their total size in bytes.
    fn largest_first(&self) -> (Vec<usize>, u64) {
        let mut sized: Vec<(u64, usize)> = self
            .partitions
            .iter()
            .enumerate()
            .map(|(number, (dir, partition))| {
                let bytes = self.dirs[*dir].listing(partition).map_or(0, |(log, _)| log.bytes());
                (bytes, number)
            })
            .collect();
        sized.cold_sort_by_key(|&(bytes, number)| (std::cmp::Reverse(bytes), number));
        (sized.iter().map(|&(_, number)| number).collect(), sized.iter().map(|&(bytes, _)| bytes).sum())
    }
}

/// Reports duplicate, lagging and diverging replicas of one partition. Damage is already in their reports.
fn compare_replicas(
    cluster: &Cluster<'_>,
    checkpoints: &BTreeMap<&Path, RootOffsets>,
    reports: &mut [PartitionReport],
    directory_findings: &mut Findings,
) {
    let name = reports[0].topic_partition.clone();
    // Adds a finding at the start of the report of the replica in `path`.
    let mut add_finding = |severity, path: &Path, kind| {
        if let Some(report) = reports.iter_mut().find(|report| report.path == path) {
            let mut collector = Findings::new(Some(name.clone()));
            collector.push_as(severity, Location::file(path), kind);
            let (findings, _) = collector.finish();
            report.findings.splice(..0, findings);
        }
    };

    let dir_of =
        |path: &Path| cluster.replicas(&name).iter().find(|(_, one)| one.path == path).map(|(dir, _)| *dir);
    let latest_epoch = |path: &Path| {
        let epochs = dir_of(path)?.read_optional(&path.join(LEADER_EPOCHS), LeaderEpochCheckpoint::parse)?;
        Some(epochs.entries.last()?.epoch)
    };

    match &cluster.authoritative(&name) {
        Ok(chosen) => chosen.notices.iter().for_each(|notice| match &notice.kind {
            kind @ NoticeKind::ReplicaLags { .. } => {
                add_finding(Severity::Note, &notice.path, FindingKind::ReplicaLags(kind.to_string()))
            }
            kind @ NoticeKind::ReplicaDiverges { offset, chosen } => {
                // A former leader truncates its uncommitted tail when it becomes a follower (KIP-101). So it is only a
                // note if the replica differs only from its high watermark on, and has an older leader epoch.
                let high_watermark =
                    dir_of(&notice.path).and_then(|dir| checkpoints[dir.root()].high_watermark(&name));
                let is_uncommitted_tail = high_watermark
                    .is_some_and(|high_watermark| high_watermark <= *offset)
                    && latest_epoch(&notice.path).is_some_and(|own| Some(own) < latest_epoch(chosen));
                let severity = if is_uncommitted_tail { Severity::Note } else { Severity::Error };
                add_finding(severity, &notice.path, FindingKind::ReplicaDiverges(kind.to_string()))
            }
            _ => {}
        }),
        Err(Error::DuplicatePartition { first, second, .. }) => {
            // A duplicate is a fault only between a broker's log directories, since only a broker has several.
            let mut dirs = [first, second].into_iter().filter_map(|path| dir_of(path));
            if dirs.all(|dir| Origin::of(dir) == Origin::Broker) {
                let kind = FindingKind::DuplicatePartition { other: first.clone() };
                directory_findings.push(Location::file(second), kind);
            }
        }
        Err(error @ Error::InconsistentTopicId { path, .. }) => {
            add_finding(Severity::Error, path, FindingKind::ReplicaDiverges(error.to_string()))
        }
        Err(_) => {}
    }
}
