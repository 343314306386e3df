//! Checks coordinator state against the data partitions.
//!
//! It finds hanging transactions, markers that no coordinator issued, transactions that were completed without a
//! marker, and ids in the [wrong partition](crate::repair::inspect::placement) of `__transaction_state`. It uses the evidence that a
//! [scan](crate::repair::inspect::scan) has collected about the [watched](crate::repair::inspect::coordinators) producers.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::format::error::{Error, Reason};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, TransactionState, partition_for};
use crate::format::types::{Offset, ProducerId, TopicPartition};
use crate::log_dir::{LogDir, PartitionDir};
use crate::repair::inspect::assignment::Assignments;
use crate::repair::inspect::coordinators::{
    Coordinator, Coordinators, IdState, LISTED_MAX, Purpose, partitions_of,
};
use crate::repair::inspect::hanging::{Diagnosis, OpenTransactions, Verdict, diagnose};
use crate::repair::inspect::inspector::Inspector;
use crate::repair::inspect::placement::{CountHints, gcd};
use crate::repair::inspect::producers::{LatestMarkers, Producers};
use crate::repair::inspect::scan::{Decision, Watch};
use crate::repair::verify::{Finding, FindingKind, LeftOut, Severity, Verify, VerifyProgress, VerifyReport};
use crate::sys::cold::{ColdCollect, ColdSort};

/// The replication lag that is allowed for: twice the default `replica.lag.time.max.ms`.
const LAG_MS: i64 = 60_000;
/// The default `transaction.max.timeout.ms`.
const TIMEOUT_MS_MAX: i64 = 900_000;

/// The result of checking coordinator state against the data partitions.
#[derive(Debug, Default)]
#[non_exhaustive]
#[must_use = "inconsistencies are reported here, not as an error"]
pub struct CrossCheck {
    /// Sorted by partition and offset, at most 20 of a kind per partition.
    pub findings: Vec<Inconsistency>,
    /// Counts of omitted findings.
    pub left_out: Vec<LeftOut>,
    /// Number of open transactions in the data partitions. A transaction counts once for each of its partitions.
    pub open: usize,
    /// Number of open transactions that may or may not be hanging.
    pub undecided: usize,
    /// Like `open`, but each producer id and epoch counts once.
    pub distinct_open: usize,
    /// Like `undecided`, but each producer id and epoch counts once.
    pub distinct_undecided: usize,
}

/// A finding that involves more than one partition.
#[derive(Debug)]
#[non_exhaustive]
pub struct Inconsistency {
    /// Error or note.
    pub severity: Severity,
    /// The partition directory, or the first log directory.
    pub path: PathBuf,
    /// The partition, if the finding is about one.
    pub topic_partition: Option<TopicPartition>,
    /// The offset in that partition.
    pub offset: Option<Offset>,
    /// The kind of finding, with details.
    pub kind: InconsistencyKind,
}

/// The kinds of [`Inconsistency`].
#[derive(Debug)]
#[non_exhaustive]
pub enum InconsistencyKind {
    /// No coordinator will complete an open transaction.
    Hanging(Box<Diagnosis>),
    /// No coordinator issued a marker's producer id or epoch. A note if compaction may have removed the evidence, or if
    /// the given replica of the transaction log may lag.
    MarkerWithoutTransaction {
        /// The marker's producer id.
        producer_id: ProducerId,
        /// The marker's producer epoch.
        producer_epoch: i16,
        /// The id that has the producer id, with an older epoch.
        owner: Option<Arc<IdState>>,
    },
    /// A transaction was completed without a marker in partitions that have nothing open for it.
    CompletedWithoutMarker(Decision),
    /// An ongoing transaction has no data in these partitions, which is normal until its first record arrives.
    OngoingWithoutData(Arc<IdState>, Vec<TopicPartition>),
    /// An id is not in the partition that its hash selects.
    MisplacedId {
        /// The id as stored.
        id: Vec<u8>,
        /// The partition in which a coordinator looks for it.
        expected: i32,
        /// The given or assumed partition count.
        partition_count: u32,
    },
    /// Most ids would be misplaced, so the assumed partition count is wrong.
    PartitionCountUnknown {
        /// The highest partition number present, plus one.
        assumed: u32,
        /// Number of ids that do not fit it.
        misplaced: u64,
        /// Number of ids.
        ids: u64,
    },
}

/// An `Inconsistency` without its partition, which `CrossCheck::add` fills in.
struct PartitionFinding {
    severity: Severity,
    offset: Option<Offset>,
    kind: InconsistencyKind,
}

/// How much of the cluster's state the inputs have, and so what a missing record proves.
#[derive(Clone, Copy)]
struct Coverage {
    /// Whether every partition of the transaction log was loaded. That needs a count that is given or confirmed.
    is_complete: bool,
    /// If the inputs are only part of a cluster, the Unix time in ms at which the first of their brokers stopped. Their
    /// replicas may then lag.
    stopped_ms: Option<i64>,
}

impl Inspector {
    /// Runs [`Verify`] and, from the same pass, checks coordinator state against the data partitions. The cross-check
    /// is `None` without a `__transaction_state` partition, and under a running broker.
    ///
    /// `partition_count` is `transaction.state.log.num.partitions`; by default it is inferred.
    ///
    /// # Errors
    /// As [`Verify::run`].
    pub fn verify(
        &self,
        partition_count: Option<NonZero<u32>>,
        progress: &mut dyn FnMut(&VerifyProgress),
    ) -> Result<(VerifyReport, Option<CrossCheck>), Error> {
        let verify = Verify::new(self.dirs.clone()).threads(self.threads).limits(self.limits.clone());
        let verify = verify.now(self.now_ms);
        let hints = match self.count_hints(partition_count) {
            Some(hints) if !self.is_live() => hints,
            _ => return Ok((verify.run(&self.cancel.flag(), progress)?, None)),
        };

        // The data partitions are read first, so that the pass over the transaction log knows which producers to watch.
        let mut read = OpenTransactions::default();
        let data = self.read_data(|_| true, LatestMarkers::Read, &mut read)?;
        let watch = Watch::new(&data);
        let (mut files, scans) = verify.run_watching(&self.cancel.flag(), Some(&watch), progress)?;
        read.refused.iter().for_each(|(name, error)| report_refusal(&mut files, name, error));

        // The first of the two passes in `placement.rs`. If it fails, the load below makes the second.
        let scanned_divisor = scans.values().map(|scan| scan.evidence.divisor).fold(0, gcd);
        let is_placed = hints.is_placement_right(scanned_divisor);

        if data.is_empty() && is_placed && !scans.values().any(|scan| scan.evidence.has_invalid) {
            // No finding can depend on an id's state, so the transaction log need not be loaded.
            return Ok((files, Some(CrossCheck::default())));
        }

        let placement_count = if is_placed { None } else { Some(hints.assumed()) };
        let purpose = Purpose::Verify { scans: &scans, placement_count };
        let coordinators = Coordinators::load(self, &watch, purpose, partition_count)?;
        coordinators.refused.iter().for_each(|(name, error)| report_refusal(&mut files, name, error));
        let check = self.cross_check(&files, &watch, &coordinators, hints);
        Ok((files, Some(check)))
    }

    /// The hints at the partition count of the transaction log. `None` if the inputs have none of its partitions.
    fn count_hints(&self, given: Option<NonZero<u32>>) -> Option<CountHints> {
        let names = self.dirs.iter().flat_map(LogDir::partitions).map(|copy| &copy.topic_partition);
        let last = names.filter(|name| name.topic == TRANSACTION_STATE_TOPIC).max()?;
        let seen = NonZero::new(last.partition.unsigned_abs() + 1)?;
        Some(CountHints { given, seen })
    }

    /// Runs the checks that need the loaded transaction log.
    fn cross_check(
        &self,
        files: &VerifyReport,
        watch: &Watch<'_>,
        coordinators: &Coordinators<'_>,
        hints: CountHints,
    ) -> CrossCheck {
        let is_count_known = hints.given.is_some() || coordinators.inferred_count() == Some(hints.seen.get());
        let coverage = Coverage {
            is_complete: is_count_known && coordinators.missing.is_empty(),
            stopped_ms: Assignments::partial_cluster_stopped_ms(&self.dirs),
        };

        let mut check = CrossCheck::default();
        self.check_open_transactions(&mut check, files, watch, coordinators, coverage);
        check.report_stray_markers(watch, coordinators, coverage);
        for coordinator in coordinators.partitions.values() {
            check.report_incomplete_transactions(watch, coordinator);
        }

        // After a second pass, this is the divisor of the live ids alone.
        if !hints.is_placement_right(coordinators.divisor()) {
            check.report_misplaced_ids(&self.dirs[0], coordinators, hints);
        }
        check
            .findings
            .cold_sort_by(|a, b| (&a.topic_partition, a.offset).cmp(&(&b.topic_partition, b.offset)));
        check
    }

    /// Counts the open transactions of the data partitions, and reports those that are certainly hanging.
    fn check_open_transactions(
        &self,
        check: &mut CrossCheck,
        files: &VerifyReport,
        watch: &Watch<'_>,
        coordinators: &Coordinators<'_>,
        coverage: Coverage,
    ) {
        let unreliable = unreliable_partitions(files);
        let id_and_epoch = |open: &Diagnosis| (open.transaction.producer_id, open.transaction.producer_epoch);
        let mut open_producers = HashSet::new();
        let mut undecided_producers = HashSet::new();

        for producers in watch.data.values() {
            let is_reliable = !unreliable.contains(&*producers.partition.path);
            let diagnoses = diagnose(producers, coordinators);
            open_producers.extend(diagnoses.iter().map(id_and_epoch));
            let uncoordinated = diagnoses.into_iter().filter(|open| open.verdict != Verdict::Coordinated);
            // Report a transaction as hanging only if no damaged file, missing partition or replication lag can
            // explain it. The others are undecided.
            let (mut hanging, undecided): (Vec<_>, Vec<_>) = uncoordinated.partition(|open| {
                is_reliable
                    && open.verdict == Verdict::Hanging
                    && (open.owner.is_some() || coverage.is_complete)
                    && !coverage.stopped_ms.is_some_and(|stopped_ms| may_be_lag(open, producers, stopped_ms))
            });
            self.add_contents(producers, coordinators, &mut hanging);

            check.open += producers.open.len();
            check.undecided += undecided.len();
            undecided_producers.extend(undecided.iter().map(id_and_epoch));
            let findings = hanging.into_iter().map(|open| PartitionFinding {
                severity: Severity::Error,
                offset: Some(open.transaction.first_offset),
                kind: InconsistencyKind::Hanging(Box::new(open)),
            });
            check.add(producers.partition, findings);
        }

        check.distinct_open = open_producers.len();
        check.distinct_undecided = undecided_producers.len();
    }
}

/// The partition directories with a wrong producer snapshot or a corrupt batch. Either can make a completed transaction
/// look open.
fn unreliable_partitions(files: &VerifyReport) -> HashSet<&Path> {
    files
        .all_findings()
        .filter(|finding| finding.severity == Severity::Error && !finding.is_repaired_at_start)
        .filter(|finding| {
            finding.path.extension().is_some_and(|suffix| suffix == "snapshot" || suffix == "log")
        })
        .filter_map(|finding| finding.path.parent())
        .collect()
}

/// Whether replication lag can explain a transaction that seems to hang. A follower outside the ISR copies each
/// partition independently. So it may have a decision without its marker, or records without their `Ongoing` state.
/// That is plausible only if the transaction was active shortly before the broker stopped at `stopped_ms`.
///
/// Lag is also ruled out if the transaction was already late at the time of the partition's newest marker. Its
/// coordinator would have ended it before then, and a follower copies in order, so this replica would have that end.
fn may_be_lag(open: &Diagnosis, producers: &Producers<'_>, stopped_ms: i64) -> bool {
    let is_late = producers
        .newest_marker_ms
        .is_some_and(|newest_marker_ms| open.transaction.is_late(newest_marker_ms, TIMEOUT_MS_MAX));
    let updated_ms = open.owner.as_ref().map_or(0, |owner| owner.metadata.last_update_timestamp_ms);
    let active_ms = updated_ms.max(open.transaction.last_timestamp);
    let was_active_near_stop = stopped_ms.saturating_sub(active_ms) < LAG_MS;
    !is_late && was_active_near_stop
}

/// The completed decisions whose markers are missing. The scan has found candidates from the partitions' producer
/// state. This searches the logs themselves, and drops the candidates whose markers are there.
fn without_marker(watch: &Watch<'_>, coordinator: &Coordinator<'_>) -> BTreeMap<Offset, Decision> {
    let mut decisions = coordinator.evidence.lacking_markers.clone();
    let names: BTreeSet<_> =
        coordinator.evidence.lacking_markers.values().flat_map(|one| &one.partitions).cold_collect();
    for name in names {
        let Producers { dir, partition, .. } = watch.data[name];
        let Ok(log) = dir.open_log(partition).and_then(|log| log.completions()) else { continue };
        for decision in decisions.values_mut().filter(|decision| decision.partitions.contains(name)) {
            let marker = log.marker_since(decision.producer_id, decision.producer_epoch, decision.start_ms);
            if matches!(marker, Ok(Some(_))) {
                decision.partitions.retain(|other| other != name);
            }
        }
    }
    decisions.retain(|_, decision| !decision.partitions.is_empty());
    decisions
}

/// Reports why a partition's transactions cannot be read, where the file checks cannot see the cause.
fn report_refusal(files: &mut VerifyReport, name: &TopicPartition, error: &Error) {
    for report in files.partitions.iter_mut().filter(|report| report.topic_partition == *name) {
        let (path, position, offset, kind) = match error {
            Error::Corrupt(at)
                if at.path.starts_with(&report.path)
                    && matches!(
                        at.reason,
                        Reason::NullKey(_) | Reason::Key { .. } | Reason::Value { .. }
                    ) =>
            {
                (&at.path, Some(at.position), Some(at.offset), FindingKind::Records(at.reason.to_string()))
            }
            Error::Memory { .. } | Error::LogTooLong { .. } => {
                (&report.path, None, None, FindingKind::NotChecked(error.to_string()))
            }
            // The read also needs files of redrive's own, which the file checks do not open.
            Error::Io { path, source, .. }
                if path.starts_with(&report.path) && !report.findings.iter().any(Finding::is_unreadable) =>
            {
                (path, None, None, FindingKind::Unreadable(source.to_string()))
            }
            _ => continue,
        };

        let severity = kind.severity();
        let path = path.clone();
        let topic_partition = Some(name.clone());
        report.findings.push(Finding {
            severity,
            topic_partition,
            path,
            position,
            offset,
            is_repaired_at_start: false,
            kind,
        });
    }
}

impl CrossCheck {
    /// Number of findings with a severity, including omitted ones.
    pub fn count(&self, severity: Severity) -> u64 {
        let omitted = |more: &LeftOut| if severity == Severity::Error { more.errors } else { more.notes };
        let listed = self.findings.iter().filter(|finding| finding.severity == severity).count();
        listed as u64 + self.left_out.iter().map(omitted).sum::<u64>()
    }

    /// Adds the findings of one kind about a partition. Those beyond [`LISTED_MAX`] are only counted.
    fn add(&mut self, partition: &PartitionDir, findings: impl IntoIterator<Item = PartitionFinding>) {
        let mut omitted = LeftOut { path: partition.path.clone(), errors: 0, notes: 0 };
        for (number, PartitionFinding { severity, offset, kind }) in findings.into_iter().enumerate() {
            if number < LISTED_MAX {
                let path = partition.path.clone();
                let topic_partition = Some(partition.topic_partition.clone());
                self.findings.push(Inconsistency { severity, path, topic_partition, offset, kind });
            } else if severity == Severity::Error {
                omitted.errors += 1;
            } else {
                omitted.notes += 1;
            }
        }
        if omitted.errors + omitted.notes > 0 {
            self.left_out.push(omitted);
        }
    }

    /// Reports the markers whose producer id or epoch no coordinator has issued.
    fn report_stray_markers(
        &mut self,
        watch: &Watch<'_>,
        coordinators: &Coordinators<'_>,
        coverage: Coverage,
    ) {
        let issued: HashSet<_> =
            coordinators.partitions.values().flat_map(|one| &one.evidence.producers).collect();
        let is_uncompacted = coordinators.partitions.values().all(|one| one.is_uncompacted);

        for producers in watch.data.values() {
            // A marker is stray if its producer id's owner has not reached the marker's epoch, or if a complete
            // transaction log never had the producer id. Markers that are newer than the transaction log are ignored.
            let stray = producers.markers.iter().filter(|&(&id, &(epoch, timestamp))| {
                if coordinators.known_until_ms.is_some_and(|until_ms| timestamp > until_ms) {
                    return false;
                }
                match coordinators.owner(id) {
                    Some(owner) => owner.has_not_reached_epoch(id, epoch),
                    None => coverage.is_complete && !issued.contains(&id),
                }
            });

            let log = std::cell::LazyCell::new(|| {
                producers.dir.open_log(producers.partition).and_then(|log| log.completions())
            });
            let findings = stray.enumerate().map(|(number, (&producer_id, &(producer_epoch, _)))| {
                // Look up the marker's offset only for the findings that will be listed.
                let log = log.as_ref().ok().filter(|_| number < LISTED_MAX);
                let offset = log.and_then(|log| Some(log.newest_marker(producer_id).ok()??.offset));
                let owner = coordinators.owner(producer_id).cloned();
                let may_lag =
                    coverage.stopped_ms.is_some() || coordinators.server_lag.may_explain(owner.is_some());
                // Without an owner, compaction may have removed the records of the producer's transactional id.
                let is_proven = is_uncompacted || owner.is_some();
                let severity = if is_proven && !may_lag { Severity::Error } else { Severity::Note };
                let kind = InconsistencyKind::MarkerWithoutTransaction { producer_id, producer_epoch, owner };
                PartitionFinding { severity, offset, kind }
            });
            self.add(producers.partition, findings);
        }
    }

    /// Notes the transactions of one coordinator that were completed without a marker, or are ongoing without data.
    fn report_incomplete_transactions(&mut self, watch: &Watch<'_>, coordinator: &Coordinator<'_>) {
        let completed = without_marker(watch, coordinator).into_iter().map(|(offset, decision)| {
            let kind = InconsistencyKind::CompletedWithoutMarker(decision);
            PartitionFinding { severity: Severity::Note, offset: Some(offset), kind }
        });
        self.add(coordinator.partition, completed);

        let ongoing =
            coordinator.states.iter().filter(|state| state.metadata.state == TransactionState::Ongoing);
        let without_data = ongoing.filter_map(|state| {
            // Find the transaction's partitions that were read without damage, and in which the producer has nothing
            // open.
            let open_in = watch.producers.get(&state.metadata.producer_id);
            let empty: Vec<_> = (partitions_of(&state.metadata).into_iter())
                .filter(|name| watch.data.get(name).is_some_and(|producers| producers.damage.is_none()))
                .filter(|name| !open_in.is_some_and(|names| names.contains(&name)))
                .collect();
            if empty.is_empty() {
                return None;
            }
            let kind = InconsistencyKind::OngoingWithoutData(Arc::clone(state), empty);
            Some(PartitionFinding { severity: Severity::Note, offset: Some(state.offset), kind })
        });
        self.add(coordinator.partition, without_data);
    }

    /// Reports the ids that are not in the partition that their hash selects. If the partition count is only assumed
    /// and most ids do not fit it, this reports the count as unknown instead.
    fn report_misplaced_ids(&mut self, dir: &LogDir, coordinators: &Coordinators<'_>, hints: CountHints) {
        let count = hints.assumed();
        let ids = coordinators.ids();
        let misplaced = coordinators.partitions.values().map(|one| one.placement.misplaced).sum();
        if hints.given.is_none() && misplaced > ids / 2 {
            let kind = InconsistencyKind::PartitionCountUnknown { assumed: count.get(), misplaced, ids };
            let severity = Severity::Note;
            let path = dir.root().to_path_buf();
            self.findings.push(Inconsistency { severity, path, topic_partition: None, offset: None, kind });
            return;
        }

        for Coordinator { partition, placement, .. } in coordinators.partitions.values() {
            let findings = placement.first_misplaced.iter().map(|entry| {
                let id = entry.stored_id().to_vec();
                let expected = partition_for(entry.stored_id(), count);
                let kind = InconsistencyKind::MisplacedId { id, expected, partition_count: count.get() };
                PartitionFinding { severity: Severity::Error, offset: Some(entry.offset()), kind }
            });
            self.add(partition, findings);
            let omitted = placement.misplaced - placement.first_misplaced.len() as u64;
            if omitted > 0 {
                self.left_out.push(LeftOut { path: partition.path.clone(), errors: omitted, notes: 0 });
            }
        }
    }
}
