//! What coordinators know, held against the data partitions of the same directories.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use redrive::inspect::verify::{LeftOut, Severity};
use redrive::io::FileSystem;
use redrive::log_dir::LogDir;
use redrive::replay::Cancel;
use redrive::transaction_log::{TransactionState, decode_utf8};
use redrive::types::{Offset, ProducerId, TopicPartition};
use serde_json::json;

use super::finding::{RuleFinding, fields};
use super::places::PartitionCount;
use super::skipped::{History, SkippedMarkers, Written};
use crate::commands::find_hanging::{
    Ended, Evidence, Finding, Judge, Kept, Kind, Known, Replica, Scope, Survey, TRANSACTION_STATE, Wanted,
    state_of,
};
use crate::commands::history::{HistoryEnd, each_record};
use crate::failure::Failure;
use crate::output::text::cut;
use crate::parallel::look_at_each;

/// Findings of a kind that are listed of one partition; the others are counted.
const FINDINGS_MAX: usize = 20;
/// Longest id or list of partitions in a sentence, in characters.
const CHARS_MAX: usize = 100;

/// What was found between the transaction log and the data.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// By partition and offset.
    pub(super) findings: Vec<RuleFinding>,
    /// How many more there were.
    pub(super) left_out: Vec<LeftOut>,
    /// Transactions that are open in data partitions.
    pub(super) open: usize,
    /// Those of which nothing in the directories tells who is going to end them.
    pub(super) undecided: usize,
}

/// The directories, what is in them, and what was found.
pub(super) struct Check<'a> {
    dirs: &'a [LogDir],
    /// Of the transaction log, by number.
    folders: BTreeMap<i32, PathBuf>,
    data: &'a Survey,
    /// By producer where it has a transaction open.
    open: &'a Wanted,
    pub(super) evidence: &'a Evidence,
    /// Whether all partitions of the transaction log are known.
    is_complete: bool,
    threads: NonZero<usize>,
    pub(super) found: Transactions,
}

impl Transactions {
    /// Opens the logs of all data partitions, then loads the transaction log. `None` where no partition of that is there.
    ///
    /// # Errors
    /// [`Failure::Engine`], [`Failure::Interrupted`]. A log that cannot be opened is no failure, and not looked at: what is wrong
    /// with it is told of its files.
    pub(super) fn check(
        paths: &[PathBuf],
        told: Option<NonZero<u32>>,
        threads: Option<NonZero<usize>>,
        cancel: &Cancel,
        shows_progress: bool,
    ) -> Result<Option<Self>, Failure> {
        let dirs = paths.iter().map(|path| LogDir::open(Arc::new(FileSystem), path));
        let dirs = dirs.collect::<Result<Vec<_>, _>>()?;
        let partitions = dirs.iter().flat_map(LogDir::partitions);
        let folders = partitions.filter(|one| one.topic_partition.topic == TRANSACTION_STATE);
        let folders: BTreeMap<_, _> =
            folders.map(|one| (one.topic_partition.partition, one.path.clone())).collect();
        let Some((last, _)) = folders.last_key_value() else { return Ok(None) };
        let seen = NonZero::new(last.unsigned_abs() + 1).unwrap_or(NonZero::<u32>::MIN);
        let partitions = told.map_or(PartitionCount::Seen(seen), PartitionCount::Told);
        let threads = threads.or_else(|| thread::available_parallelism().ok());
        let threads = threads.unwrap_or(NonZero::<usize>::MIN);

        let is_data = |partition: &TopicPartition| partition.topic != TRANSACTION_STATE;
        let data = Survey::run(&dirs, is_data, Kept::Markers, threads, shows_progress)?;
        let mut wanted = data.wanted();
        for ended in data.replicas.values().flat_map(|replica| &replica.ended) {
            wanted.entry(ended.producer_id).or_default();
        }
        let scope = Scope::EveryId(partitions.number());
        let evidence = Evidence::read(paths, &dirs, &wanted, scope, threads, shows_progress)?;
        if cancel.is_cancelled() {
            return Err(Failure::Interrupted);
        }
        let is_complete = partitions.is_complete(&evidence.coordinators);
        let (dirs, data, open, evidence, found) = (&dirs, &data, &wanted, &evidence, Self::default());
        let mut check = Check { dirs, folders, data, open, evidence, is_complete, threads, found };
        check.open_transactions();
        let unknown = check.history(cancel, shows_progress)?;
        check.markers(&unknown)?;
        check.data_of_ongoing();
        check.places(partitions);
        let mut found = check.found;
        found.findings.sort_by(|a, b| (&a.topic_partition, a.offset).cmp(&(&b.topic_partition, b.offset)));
        Ok(Some(found))
    }

    /// How many findings are of a severity, also those that are not listed.
    pub(super) fn count(&self, severity: Severity) -> u64 {
        let listed = self.findings.iter().filter(|finding| finding.severity == severity).count() as u64;
        let more = self.left_out.iter().map(|more| match severity {
            Severity::Error => more.errors,
            Severity::Note => more.notes,
        });
        listed + more.sum::<u64>()
    }

    /// Takes the findings of a kind and partition.
    pub(super) fn push(&mut self, mut findings: Vec<RuleFinding>) {
        let more = findings.split_off(findings.len().min(FINDINGS_MAX));
        if let Some(RuleFinding { path, severity, .. }) = more.first() {
            self.leave_out(path.clone(), *severity, more.len() as u64);
        }
        self.findings.extend(findings);
    }

    pub(super) fn leave_out(&mut self, path: PathBuf, severity: Severity, number: u64) {
        let (errors, notes) = if severity == Severity::Error { (number, 0) } else { (0, number) };
        self.left_out.push(LeftOut { path, errors, notes });
    }
}

impl Check<'_> {
    /// Transactions that are open, and that no coordinator is going to end.
    fn open_transactions(&mut self) {
        // Late or not is nothing to go by here.
        let judge = Judge::new(self.evidence, 0, i64::MAX);
        for replica in self.data.replicas.values() {
            self.found.open += replica.open.len();
            // Of a producer that nobody knows another broker may know.
            let is_hanging = |found: &Finding<'_>| {
                found.kind == Kind::Hanging && (found.known.is_some() || self.is_complete)
            };
            let (hanging, undecided): (Vec<_>, Vec<_>) = judge.all(replica).into_iter().partition(is_hanging);
            self.found.undecided += undecided.len();
            self.found.push(hanging.iter().map(hanging_transaction).collect());
        }
    }

    /// Markers of producers that no transactional id has had, which are the `unknown` ones, or not with that epoch.
    fn markers(&mut self, unknown: &BTreeSet<ProducerId>) -> Result<(), Failure> {
        let coordinators = &self.evidence.coordinators;
        // What is newer than the transaction log is not in it.
        let is_newer =
            |ended: &Ended| self.evidence.known_until_ms.is_some_and(|until| ended.timestamp > until);
        // An id that was cleaned away may have had any producer id.
        let is_whole = coordinators.is_whole();
        for replica in self.data.replicas.values() {
            let strange = replica.ended.iter().filter(|ended| !is_newer(ended)).filter_map(|ended| {
                let known = coordinators.of_producer(ended.producer_id);
                let is_strange = match known.map(|known| &known.metadata) {
                    Some(now) => {
                        now.producer_id == ended.producer_id && now.producer_epoch < ended.producer_epoch
                    }
                    None => self.is_complete && unknown.contains(&ended.producer_id),
                };
                is_strange.then_some((ended, known))
            });
            let strange: Vec<_> = strange.collect();
            if strange.is_empty() {
                continue;
            }
            let log = self.dirs[replica.dir].open_log(&replica.partition)?.completions();
            let mut findings = Vec::new();
            for (number, (ended, known)) in strange.into_iter().enumerate() {
                // Those that are only counted need no place.
                let marker = if number < FINDINGS_MAX { log.newest_marker(ended.producer_id)? } else { None };
                let offset = marker.map(|marker| marker.offset);
                let is_certain = is_whole || known.is_some();
                findings.push(marker_without_transaction(replica, ended, offset, known, is_certain));
            }
            self.found.push(findings);
        }
        Ok(())
    }

    /// Goes through all records of the transaction log, for transactions that were completed though a partition has not got
    /// their marker. Gives the producers with markers that are in no record.
    fn history(&mut self, cancel: &Cancel, shows_progress: bool) -> Result<BTreeSet<ProducerId>, Failure> {
        let ended = self.data.replicas.values().flat_map(|replica| &replica.ended);
        let ended = ended.map(|ended| ended.producer_id);
        let mut unknown: BTreeSet<_> =
            ended.filter(|id| self.evidence.coordinators.of_producer(*id).is_none()).collect();
        let written = Written::new(self.data);
        if written.is_empty() {
            return Ok(unknown);
        }
        let copies = self.dirs.iter().flat_map(|dir| dir.partitions().iter().map(move |copy| (dir, copy)));
        let copies: Vec<_> =
            copies.filter(|(_, copy)| copy.topic_partition.topic == TRANSACTION_STATE).collect();
        let histories = look_at_each(&copies, self.threads, shows_progress, |(dir, copy)| {
            let mut history = History::new(&written, &unknown);
            let (snapshot, _) = dir.snapshot(copy)?;
            let walked = each_record(&snapshot, None, cancel, &mut |record, _| {
                history.see(record);
                Ok(())
            });
            match walked {
                Err(HistoryEnd::Engine(error)) => Err(error),
                // What is wrong with a log is told of its files; what lies before counts.
                Err(HistoryEnd::BadPlace(_) | HistoryEnd::Receiver(_)) | Ok(()) => {
                    Ok((history.had, history.completed))
                }
            }
        })?;
        // Another copy of the same partition says nothing new.
        let mut skipped: BTreeMap<i32, BTreeMap<Offset, SkippedMarkers>> = BTreeMap::new();
        let mut had = BTreeSet::new();
        for ((_, copy), history) in copies.iter().zip(histories) {
            let (some, completed) = history?;
            had.extend(some);
            let of_partition = skipped.entry(copy.topic_partition.partition).or_default();
            of_partition.extend(completed.into_iter().map(|skipped| (skipped.offset, skipped)));
        }
        for (partition, skipped) in skipped {
            let findings = skipped.values().map(|skipped| self.completed_without_marker(partition, skipped));
            let findings = findings.collect();
            self.found.push(findings);
        }
        unknown.retain(|id| !had.contains(id));
        Ok(unknown)
    }

    /// Ids in a transaction that has nothing open in some of its partitions. So it is until the first record arrives.
    fn data_of_ongoing(&mut self) {
        let mut by_partition: BTreeMap<i32, Vec<RuleFinding>> = BTreeMap::new();
        for known in self.evidence.coordinators.known() {
            if known.metadata.state != TransactionState::Ongoing {
                continue;
            }
            let topics = known.metadata.partitions.iter().flatten();
            let held: BTreeSet<_> = topics
                .flat_map(|topic| {
                    topic.partition_ids.iter().map(|number| TopicPartition::new(topic.topic_name(), *number))
                })
                .collect();
            let lacks_data = |partition: &&TopicPartition| {
                // Of one that is not here, or is damaged, nothing is known.
                let replica = self.data.replicas.get(partition).filter(|replica| replica.damage.is_none());
                let open = self.open.get(&known.metadata.producer_id);
                replica.is_some() && !open.is_some_and(|open| open.contains(partition))
            };
            let without: Vec<_> = held.iter().filter(lacks_data).map(ToString::to_string).collect();
            if without.is_empty() {
                continue;
            }
            let named = cut(&without.join(" "), CHARS_MAX);
            let finding = RuleFinding {
                kind: "ongoing-without-data",
                severity: Severity::Note,
                path: self.folder(known.partition),
                topic_partition: Some(TopicPartition::new(TRANSACTION_STATE, known.partition)),
                offset: Some(known.offset),
                message: format!("{}, and has nothing open in {named}", state_of(known)),
                fields: fields(
                    json!({
                        "producerId": known.metadata.producer_id.0,
                        "producerEpoch": known.metadata.producer_epoch,
                        "topicPartitions": without,
                    }),
                    Some(&known.id),
                ),
            };
            by_partition.entry(known.partition).or_default().push(finding);
        }
        by_partition.into_values().for_each(|findings| self.found.push(findings));
    }

    fn completed_without_marker(&self, partition: i32, skipped: &SkippedMarkers) -> RuleFinding {
        let SkippedMarkers { id, producer_id, producer_epoch, decision, offset, partitions } = skipped;
        let partitions: Vec<_> = partitions.iter().map(ToString::to_string).collect();
        RuleFinding {
            kind: "completed-without-marker",
            severity: Severity::Note,
            path: self.folder(partition),
            topic_partition: Some(TopicPartition::new(TRANSACTION_STATE, partition)),
            offset: Some(*offset),
            message: format!(
                "{decision} of transactional id {}, producer {producer_id} epoch {producer_epoch}, was completed without a \
                 marker in {}, where nothing is open any more",
                cut(&decode_utf8(id), CHARS_MAX),
                cut(&partitions.join(" "), CHARS_MAX),
            ),
            fields: fields(
                json!({
                    "producerId": producer_id.0,
                    "producerEpoch": producer_epoch,
                    "topicPartitions": partitions,
                }),
                Some(id),
            ),
        }
    }

    /// Of the first directory.
    pub(super) fn root(&self) -> PathBuf {
        self.dirs.first().map_or_else(PathBuf::new, |dir| dir.root().to_path_buf())
    }

    /// Of a partition of the transaction log.
    pub(super) fn folder(&self, partition: i32) -> PathBuf {
        self.folders.get(&partition).cloned().unwrap_or_default()
    }
}

fn hanging_transaction(finding: &Finding<'_>) -> RuleFinding {
    let Finding { kind, replica, transaction, known, reason, .. } = finding;
    RuleFinding {
        kind: kind.name(),
        severity: Severity::Error,
        path: replica.partition.path.clone(),
        topic_partition: Some(replica.partition.topic_partition.clone()),
        offset: Some(transaction.first_offset),
        message: format!(
            "the transaction of producer {} epoch {} has no marker, and no coordinator is going to write one: {reason}",
            transaction.producer_id, transaction.producer_epoch
        ),
        fields: fields(
            json!({
                "producerId": transaction.producer_id.0,
                "producerEpoch": transaction.producer_epoch,
                "startOffset": transaction.first_offset.0,
            }),
            known.map(|known| &known.id[..]),
        ),
    }
}

/// `known` has the producer id, and not yet the epoch.
fn marker_without_transaction(
    replica: &Replica,
    ended: &Ended,
    offset: Option<Offset>,
    known: Option<&Known>,
    is_certain: bool,
) -> RuleFinding {
    let Ended { producer_id, producer_epoch, .. } = ended;
    let why = match known {
        Some(known) => format!("{}, with epoch {}", state_of(known), known.metadata.producer_epoch),
        None if is_certain => "no transactional id has ever had that producer id".to_owned(),
        None => "no transactional id is left that had that producer id: expired or cleaned away, or there was none"
            .to_owned(),
    };
    RuleFinding {
        kind: "marker-without-transaction",
        severity: if is_certain { Severity::Error } else { Severity::Note },
        path: replica.partition.path.clone(),
        topic_partition: Some(replica.partition.topic_partition.clone()),
        offset,
        message: format!(
            "a marker of producer {producer_id} epoch {producer_epoch} ends no known transaction: {why}"
        ),
        fields: fields(
            json!({ "producerId": producer_id.0, "producerEpoch": producer_epoch }),
            known.map(|known| &known.id[..]),
        ),
    }
}
