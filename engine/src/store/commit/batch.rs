//! Takes a group of commits through their five steps together, so that each step costs one write per log, and the whole
//! group costs one sync.
//!
//! The steps are: 1. Ongoing, 2. the records, 3. PrepareCommit, 4. the markers, 5. CompleteCommit. The
//! [`commit`](crate::store::commit) module says why their order makes a commit atomic. Here, *batch* means the group of
//! commits, and Kafka's batches are called *record batches*.
//!
//! Each step queues its appends in the journal.
//!
//! A *small* commit takes all five steps here. A *large* commit has taken step 1 alone and appended its own records,
//! and joins a batch for steps 3 to 5. A commit may have *reads*: keys and offsets that must be unchanged when it
//! commits.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::buffer::{Placed, Write, partition_set};
use super::check::Checker;
use super::reads::TransactionReads;
use crate::coordinator::{OrderedTransaction, ProducerIdAndEpoch};
use crate::format::batch::increment_sequence;
use crate::format::transaction_log::TransactionState::{
    CompleteAbort, CompleteCommit, Ongoing, PrepareAbort, PrepareCommit,
};
use crate::format::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use crate::format::types::Offset;
use crate::log::MarkerRequest;
use crate::log::journal::Journal;
use crate::store::context::context::Context;
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::store::partition::moment::Marking;
use crate::store::partition::partition::Partition;

/// A commit before step 1. Nothing of it is in any log.
pub(crate) struct NewCommit {
    pub(crate) id: Arc<[u8]>,
    pub(crate) producer: ProducerIdAndEpoch,
    /// The records, with one entry for each partition.
    pub(crate) writes: Vec<Write>,
    pub(crate) reads: Option<Box<TransactionReads>>,
}

/// A commit from step 1 on. It must be taken through all steps, as a commit or as an abort.
pub(crate) struct BegunCommit {
    transaction: OrderedTransaction,
    pub(crate) writes: Vec<Write>,
    reads: Option<Box<TransactionReads>>,
    /// The number of record batches in the transaction.
    batch_count: usize,
    /// The record batches that are already in their logs.
    pub(crate) placed: Placed,
    /// An error aborts the transaction.
    pub(crate) result: Result<()>,
    /// The number of partitions that still need their marker in step 4.
    missing_markers: usize,
}

/// A commit that waits for a batch.
pub(crate) enum Submission {
    /// A commit that needs all five steps. Its record batches are [sealed](NewCommit::seal), and their size is at most
    /// `bytes`. `has_claim` says whether it holds an admission claim, which is a lock on its topics.
    Small { commit: NewCommit, bytes: usize, has_claim: bool },
    /// A commit that has already taken steps 1 and 2.
    Large(Box<BegunCommit>),
    /// A request to check reads, which writes nothing.
    Check(Box<TransactionReads>),
}

/// The verdict on one commit.
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(crate) enum CommitVerdict {
    /// All steps are durable. The commit's `result` says whether it was committed or aborted.
    Ended(BegunCommit),
    /// Step 1 did not accept the commit.
    Refused(Box<RefusedCommit>),
    /// The answer to [`Submission::Check`]. All commits that precede the check are durable.
    Checked(Box<TransactionReads>, Result<()>),
    /// Another commit holds an exclusive [admission claim](super::admission), or waits for one. So this commit must
    /// take a claim too, and be submitted again.
    NeedsClaim(Box<NewCommit>),
}

/// A commit that step 1 did not accept. Nothing was written, so it can be submitted again.
pub(crate) struct RefusedCommit {
    pub(crate) commit: NewCommit,
    pub(crate) error: StoreError,
}

/// The result of step 1 for a large commit.
#[expect(clippy::large_enum_variant, reason = "the large variant is the usual one")]
pub(crate) enum OngoingResult {
    Begun(BegunCommit),
    Refused(Box<RefusedCommit>),
}

/// Runs the steps. Commits keep their order of arrival in every log.
pub(crate) struct CommitBatch<'a> {
    requests: &'a Requests,
    context: &'a Context,
    journal: &'a Journal,
    now_ms: i64,
}

/// The verdicts for the submissions that take no step, each with the index of its submission.
type EarlyVerdicts = Vec<(usize, CommitVerdict)>;

/// Refers to `commits[commit].writes[write]`. Sorts by partition, and then by arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WriteIndex {
    partition_serial: usize,
    commit: usize,
    write: usize,
}

/// The offset after a batch's last append to a partition.
struct QueuedEnd {
    partition: Partition,
    end: Offset,
}

impl<'a> CommitBatch<'a> {
    /// Waits until the journal has space.
    pub(crate) fn new(requests: &'a Requests) -> Result<Self> {
        let context = &*requests.catalog.context;
        context.wait_for_journal_space()?;
        context.check()?;
        let journal = context.journal.as_deref().ok_or(StoreError::Closed)?;
        Ok(Self { requests, context, journal, now_ms: context.now_ms() })
    }

    /// Returns a verdict for each commit, in order.
    ///
    /// The steps need no sync between them. Each step adds its appends to the journal's queue, and after any crash the
    /// logs are recovered to [a prefix of that queue](crate::log::journal). So a step cannot be durable without all of the
    /// previous step, even if another thread flushes the journal in the middle of a step.
    ///
    /// # Errors
    /// The store has stopped.
    pub(crate) fn run(self, submitted: Vec<Submission>) -> Result<Vec<CommitVerdict>> {
        self.stop_on_error(|| {
            let started = Instant::now();

            // Holding the store's `roles` lock keeps partitions from being deleted or closed between the steps. Every
            // append shares that lock. So if a commit has reads, take it exclusively, to keep out the appends that
            // could change those reads after their check.
            let has_reads = submitted.iter().any(|submission| submission.reads().is_some());
            let exclusive_roles = has_reads.then(|| self.context.roles.write());
            let shared_roles = (!has_reads).then(|| self.context.roles.read());

            let (mut commits, early) = self.queue_ongoing(submitted)?; // step 1
            if commits.is_empty() {
                return Ok(verdicts(commits, early));
            }
            let writes = writes_by_partition(&commits);
            self.queue_records(&mut commits, &writes)?; // step 2
            let markings = begin_markings(&commits);
            let markers = self.queue_prepare(&mut commits)?; // step 3
            // A failure must stop the store while `roles` is held. Otherwise a snapshot could see only some of a
            // commit's markers.
            let marker_ends = self.stop_on_error(|| self.queue_markers(&mut commits, &writes, &markers))?; // step 4
            let state_ends = self.queue_complete(&mut commits)?; // step 5
            drop(exclusive_roles);
            drop(shared_roles);

            // Until this sync returns, the batch raises no high watermark and answers no caller.
            self.journal.flush()?;
            let elapsed = started.elapsed();
            self.context.state_appends.lock().record(elapsed);
            self.context.marker_appends.lock().record(elapsed);

            self.publish(&mut commits, &marker_ends, &state_ends);
            markings.into_iter().for_each(Marking::end);
            Ok(verdicts(commits, early))
        })
    }

    /// Takes step 1 for a large commit. An error means that the store has stopped.
    pub(crate) fn queue_ongoing_alone(self, commit: NewCommit) -> Result<OngoingResult> {
        self.stop_on_error(|| match self.begin(commit) {
            Ok(mut begun) => {
                self.queue_states(std::iter::once(&mut begun))?;
                Ok(OngoingResult::Begun(begun))
            }
            Err(refusal) => Ok(OngoingResult::Refused(refusal)),
        })
    }

    /// Step 1: Ongoing. It lists the partitions, so that recovery can abort whatever part of the records exists.
    ///
    /// This step also checks reads. A small commit whose reads have changed is refused. A large commit has written its
    /// Ongoing record already, so it is aborted.
    fn queue_ongoing(&self, submitted: Vec<Submission>) -> Result<(Vec<BegunCommit>, EarlyVerdicts)> {
        let mut commits = Vec::with_capacity(submitted.len());
        let mut early = EarlyVerdicts::new();
        // The checker exists only if a submission has reads.
        let last_with_reads = submitted.iter().rposition(|submission| submission.reads().is_some());
        let mut checker =
            last_with_reads.map(|_| Checker::new(submitted.iter().filter_map(Submission::reads)));

        for (index, submission) in submitted.into_iter().enumerate() {
            let checked = match (&checker, submission.reads()) {
                (Some(checker), Some(reads)) => checker.check(reads, submission.placed()),
                _ => Ok(()),
            };

            match submission {
                Submission::Small { commit, .. } => {
                    let begun = match checked {
                        Ok(()) => self.begin(commit),
                        Err(error) => Err(Box::new(RefusedCommit { commit, error })),
                    };
                    match begun {
                        Ok(begun) => {
                            // When the reads of later commits of this batch are checked, these writes count as changes.
                            let has_later_reads = last_with_reads.is_some_and(|last| index < last);
                            if has_later_reads && let Some(checker) = &mut checker {
                                checker.add(&begun.writes);
                            }
                            commits.push(begun);
                        }
                        Err(refusal) => early.push((index, CommitVerdict::Refused(refusal))),
                    }
                }
                Submission::Large(mut begun) => {
                    begun.result = checked.and(begun.result);
                    commits.push(*begun);
                }
                Submission::Check(reads) => early.push((index, CommitVerdict::Checked(reads, checked))),
            }
        }

        // Queue Ongoing for the commits that have no record yet, which are the small ones.
        self.queue_states(commits.iter_mut().filter(|commit| commit.transaction.queued_state().is_none()))?;
        Ok((commits, early))
    }

    /// Step 2: the records. A large commit has appended its records already.
    fn queue_records(&self, commits: &mut [BegunCommit], writes: &[WriteIndex]) -> Result<()> {
        for index in writes {
            let commit = &mut commits[index.commit];
            // Recovery writes markers only for an Ongoing transaction. A record without Ongoing would never get one,
            // and would hide all later records for ever.
            assert_eq!(commit.transaction.queued_state(), Some(Ongoing));
            if commit.result.is_ok() {
                commit.result = queue_write(&mut commit.writes[index.write], &mut commit.placed, self.now_ms);
            }
            // A rejected record batch aborts only its own transaction. But a failure of the log has stopped the store,
            // and then the whole batch ends here.
            if commit.result.is_err() {
                self.context.check()?;
            }
        }
        Ok(())
    }

    /// Step 3: PrepareCommit or PrepareAbort, which is the decision. Returns each commit's marker.
    fn queue_prepare(&self, commits: &mut [BegunCommit]) -> Result<Vec<MarkerRequest>> {
        let mut markers = Vec::with_capacity(commits.len());
        for commit in commits.iter_mut() {
            let is_committed = commit.result.is_ok();
            // After PrepareCommit, recovery commits whichever records it finds, so all of them must be there.
            assert!(!is_committed || commit.placed.len() == commit.batch_count, "a record batch is missing");
            markers.push(commit.transaction.decide(is_committed, self.now_ms)?);
        }

        self.queue_states(commits.iter_mut())?;
        Ok(markers)
    }

    /// Step 4: a marker for each partition of each commit.
    fn queue_markers(
        &self,
        commits: &mut [BegunCommit],
        writes: &[WriteIndex],
        markers: &[MarkerRequest],
    ) -> Result<Vec<QueuedEnd>> {
        let mut ends = Vec::with_capacity(writes.len());
        let mut partition_markers = Vec::new();
        for partition_writes in writes.chunk_by(|one, other| one.partition_serial == other.partition_serial) {
            partition_markers.clear();
            for index in partition_writes {
                let commit = &mut commits[index.commit];
                let request = markers[index.commit];
                // The decision must be queued before any marker. If a crash left a COMMIT marker without PrepareCommit,
                // recovery would abort the transaction in its other partitions.
                let decision = if request.marker.end.committed { PrepareCommit } else { PrepareAbort };
                assert_eq!(commit.transaction.queued_state(), Some(decision));
                partition_markers.push(request);
                commit.missing_markers -= 1;
            }

            let first = partition_writes[0];
            let partition = &commits[first.commit].writes[first.write].partition;
            if let Some(end) = self.queue_markers_in(partition, &partition_markers)? {
                ends.push(QueuedEnd { partition: partition.clone(), end });
            }
        }

        Ok(ends)
    }

    /// Step 5: CompleteCommit or CompleteAbort.
    fn queue_complete(&self, commits: &mut [BegunCommit]) -> Result<Vec<QueuedEnd>> {
        for commit in commits.iter_mut() {
            // After this record, recovery writes no more markers.
            assert_eq!(commit.missing_markers, 0);
            commit.transaction.complete(self.now_ms)?;
        }
        self.queue_states(commits.iter_mut())
    }

    /// Shows the durable transactions to readers, and then frees their transactional ids for the next commit.
    fn publish(&self, commits: &mut [BegunCommit], marker_ends: &[QueuedEnd], state_ends: &[QueuedEnd]) {
        // `confirm` raises a partition's high watermark, and `wake_waiters` wakes the calls that wait for it.
        for QueuedEnd { partition, end } in marker_ends {
            partition.confirm(*end);
            partition.wake_waiters();
        }

        // `state_ends` has one entry for each shard, in the order of `by_shard`.
        let mut all_transactions = by_shard(commits.iter_mut());
        for (transactions, QueuedEnd { partition, end }) in
            all_transactions.chunk_by_mut(is_same_shard).zip(state_ends)
        {
            let shard = Arc::clone(&transactions[0].shard);
            debug_assert_eq!(shard.partition(), partition.topic_partition().partition);
            debug_assert!(
                transactions
                    .iter()
                    .all(|one| matches!(one.queued_state(), Some(CompleteCommit | CompleteAbort)))
            );

            partition.confirm(*end);
            shard.finish_ordered(transactions, self.now_ms);
            partition.wake_waiters();
        }
    }

    /// Runs `steps`, and stops the store if they fail. Only recovery can end the transactions of a batch that fails
    /// halfway, so nothing more may be written.
    fn stop_on_error<T>(&self, steps: impl FnOnce() -> Result<T>) -> Result<T> {
        steps().map_err(|error| {
            self.context.stopped.set(error.clone());
            // If an earlier error has stopped the store, it is the real cause, so report it instead.
            self.context.stopped.get().unwrap_or(error)
        })
    }

    /// Reserves the commit's transactional id in its coordinator shard, without writing anything.
    fn begin(&self, commit: NewCommit) -> Result<BegunCommit, Box<RefusedCommit>> {
        match self.begin_transaction(&commit) {
            Ok(transaction) => {
                let batch_count = commit.writes.iter().map(|write| write.buffers.len()).sum();
                Ok(BegunCommit {
                    transaction,
                    batch_count,
                    placed: Placed::with_capacity(batch_count),
                    result: Ok(()),
                    missing_markers: commit.writes.len(),
                    writes: commit.writes,
                    reads: commit.reads,
                })
            }
            Err(error) => Err(Box::new(RefusedCommit { commit, error })),
        }
    }

    fn begin_transaction(
        &self,
        NewCommit { id, producer, writes, .. }: &NewCommit,
    ) -> Result<OrderedTransaction> {
        for write in writes {
            write.partition.check_writable()?;
            write.check_partitioning()?;
        }

        let Requests { coordinator, principal, .. } = self.requests;
        let count = self.context.settings.coordinator.partition_count;
        let shard = coordinator.shard(principal, Some(id));
        let shard = shard.map_err(|error| self.requests.explain(partition_for(id, count), error))?;
        let bytes_max = self.state_partition(shard.partition())?.0.config.load().batch_bytes_max();
        Ok(shard.begin_ordered(id, *producer, &partition_set(writes), bytes_max, self.now_ms)?)
    }

    /// Appends markers to one partition, and returns the offset after the last. A deleted partition gets no markers.
    fn queue_markers_in(&self, partition: &Partition, markers: &[MarkerRequest]) -> Result<Option<Offset>> {
        let Some(epoch) = partition.leader_epoch() else { return Ok(None) };
        let results = partition.check_write(partition.log().queue_markers(markers, epoch, self.now_ms))?;

        let mut end = None;
        for (result, request) in results.into_iter().zip(markers) {
            match result {
                Ok(offset) => end = Some(offset.next()),
                // A rejected ABORT marker is harmless, because the partition has then rejected the records too.
                Err(_) if !request.marker.end.committed => {}
                Err(rejection) => {
                    let name = partition.topic_partition();
                    return Err(StoreError::Unavailable(format!(
                        "{name} rejected a marker: {rejection}; reopen the store"
                    )));
                }
            }
        }
        Ok(end)
    }

    /// Queues a `__transaction_state` record with each commit's current state. Returns the new log end of each
    /// coordinator shard, in the order of [`by_shard`].
    fn queue_states<'c>(&self, commits: impl Iterator<Item = &'c mut BegunCommit>) -> Result<Vec<QueuedEnd>> {
        let mut ends = Vec::new();
        for transactions in by_shard(commits).chunk_by_mut(is_same_shard) {
            let shard = Arc::clone(&transactions[0].shard);
            let partition = self.state_partition(shard.partition())?;
            let bytes_max = partition.0.config.load().batch_bytes_max();
            let end = partition.check_write(shard.queue_ordered(transactions, bytes_max, self.now_ms))?;
            ends.push(QueuedEnd { partition, end });
        }
        Ok(ends)
    }

    fn state_partition(&self, number: i32) -> Result<Partition> {
        self.requests.catalog.partition(TRANSACTION_STATE_TOPIC, number)
    }
}

impl NewCommit {
    /// Compresses and checksums the record batches, so that step 2 only copies them. Call it again if `producer`
    /// changes.
    pub(crate) fn seal(&mut self) {
        for write in &mut self.writes {
            let mut sequence = 0;
            for index in 0..write.buffers.len() {
                let batch = write.seal(index, self.producer, sequence);
                sequence = increment_sequence(sequence, batch.count);
            }
        }
    }
}

impl BegunCommit {
    /// The producer id and epoch of the commit's records. Once the commit has ended, they are those for the next
    /// transaction.
    pub(crate) fn producer(&self) -> ProducerIdAndEpoch {
        self.transaction.producer()
    }
}

impl Submission {
    /// An upper bound for the bytes of records that it adds to the journal.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Small { bytes, .. } => *bytes,
            Self::Large(_) | Self::Check(_) => 0,
        }
    }

    pub(crate) fn reads(&self) -> Option<&TransactionReads> {
        match self {
            Self::Small { commit, .. } => commit.reads.as_deref(),
            Self::Large(begun) => begun.reads.as_deref(),
            Self::Check(reads) => Some(reads),
        }
    }

    /// The submission's record batches that are already in their logs.
    fn placed(&self) -> &[(Partition, Range<i64>)] {
        match self {
            Self::Large(begun) => &begun.placed,
            Self::Small { .. } | Self::Check(_) => &[],
        }
    }
}

/// Sorts all writes by partition. Consecutive appends to one log share a journal entry and a write, so steps 2 and 4 go
/// partition by partition.
fn writes_by_partition(commits: &[BegunCommit]) -> Vec<WriteIndex> {
    let mut indexes = Vec::with_capacity(commits.len());
    for (commit, BegunCommit { writes, .. }) in commits.iter().enumerate() {
        for (write, Write { partition, .. }) in writes.iter().enumerate() {
            indexes.push(WriteIndex { partition_serial: partition.0.serial, commit, write });
        }
    }
    indexes.sort_unstable();
    indexes
}

/// Queues the record batches of one commit for one partition, and adds their offsets to `placed`.
fn queue_write(Write { partition, buffers, .. }: &mut Write, placed: &mut Placed, now_ms: i64) -> Result<()> {
    for buffer in buffers {
        let info = partition.queue_built(&mut buffer.bytes, now_ms)?;
        placed.push((partition.clone(), info.first_offset.0..info.last_offset.0 + 1));
    }
    Ok(())
}

/// Announces that the commits with several partitions are about to get their markers. Each returned *marking* is a note
/// in one partition. Snapshots and reading transactions wait until it is ended, so that they never see such a commit in
/// only some of its partitions.
fn begin_markings(commits: &[BegunCommit]) -> Vec<Marking> {
    let mut markings = Vec::new();
    for commit in commits.iter().filter(|commit| commit.writes.len() > 1) {
        markings.append(&mut Marking::begin(commit.writes.iter().map(|write| &write.partition)));
    }
    markings
}

/// The verdicts of all submissions, in the order in which they were submitted.
fn verdicts(commits: Vec<BegunCommit>, early: EarlyVerdicts) -> Vec<CommitVerdict> {
    let mut verdicts = Vec::from_iter(commits.into_iter().map(CommitVerdict::Ended));
    for (index, verdict) in early {
        verdicts.insert(index, verdict);
    }
    verdicts
}

/// The commits' transactions, sorted by their partition of `__transaction_state`.
fn by_shard<'c>(commits: impl Iterator<Item = &'c mut BegunCommit>) -> Vec<&'c mut OrderedTransaction> {
    let mut transactions = Vec::from_iter(commits.map(|commit| &mut commit.transaction));
    transactions.sort_by_key(|transaction| transaction.shard.partition());
    transactions
}

fn is_same_shard(one: &&mut OrderedTransaction, other: &&mut OrderedTransaction) -> bool {
    Arc::ptr_eq(&one.shard, &other.shard)
}
