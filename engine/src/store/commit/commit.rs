//! Commits a buffered transaction.
//!
//! | function | when | what orders the steps |
//! |---|---|---|
//! | [`commit_small`] | below 256 KiB | the journal; all five steps run in one [`CommitBatch`] |
//! | [`commit_large`] | otherwise | the journal, and a sync of the records that bypass it |
//! | [`commit_replicated`] | with replicas or a marker transport | each step waits for the previous one's acknowledgement |
//!
//! A [`CommitBatch`] is a group of concurrent commits that share one sync. If the transaction has read, the batch
//! [checks](super::check) the reads before step 1, or for a large commit before step 3.
//!
//! # Why a crash never shows half of a commit
//!
//! Readers see a transaction's records in a partition only once its COMMIT marker is there. The five steps are:
//!
//! | step | log | what recovery does if this is the last step that is wholly or partly durable |
//! |---|---|---|
//! | 1. Ongoing, which lists all partitions | `__transaction_state` | aborts |
//! | 2. the records | each partition | aborts, in every listed partition |
//! | 3. PrepareCommit, a single record | `__transaction_state` | writes the COMMIT markers |
//! | 4. the COMMIT markers | each partition | writes all of them again |
//! | 5. CompleteCommit | `__transaction_state` | has nothing to do |
//!
//! Each row ends with all records visible or none, provided that **no step becomes durable before all of the previous
//! step**. Then a COMMIT marker anywhere implies PrepareCommit, which implies every record. Each function below says
//! how it keeps that order. [`finish_transactions`](crate::store::recovery::finish_transactions) implements the last
//! column.
//!
//! `Durability::PageCache` syncs nothing, so only a process crash keeps the order. After a power loss,
//! [`open_root`](crate::store::recovery::open_root) refuses a directory whose logs do not match its journal.
//!
//! The guarantee has one exception. After a power loss, another program such as Kafka may append to the logs before a
//! store has recovered them. The journal can then no longer be applied. The commits of its last write may be lost, or
//! be in only some of their partitions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::admission::{Access, Claim, Topics};
use super::append::{AppendedRecords, PartitionPresence, SyncBy, append_records};
use super::batch::{
    BegunCommit, CommitBatch, CommitVerdict, NewCommit, OngoingResult, RefusedCommit, Submission,
};
use super::buffer::{LARGE_BYTES, Placed, Write, partition_set};
use super::id_requests::{ATTEMPTS, is_fenced, renew, until_idle, with_retries};
use super::own_writes::Writes;
use super::queue::{CallMode, CommitQueue, ReadCheck};
use super::reads::TransactionReads;
use crate::coordinator::CoordinatorError::{
    ConcurrentTransactions, CoordinatorLoadInProgress, CoordinatorNotAvailable, InvalidProducerIdMapping,
    InvalidTxnState, ProducerFenced, TransactionAbortable,
};
use crate::coordinator::ProducerIdAndEpoch;
use crate::coordinator::TransactionVersion::V2;
use crate::format::offsets_log::CONSUMER_OFFSETS_TOPIC;
use crate::format::types::Offset;
use crate::log::Verified;
use crate::store::context::holder::Holder;
use crate::store::coordinator::requests::Requests;
use crate::store::error::{Result, StoreError};
use crate::store::partition::deletion_gate::Pass;
use crate::sys::machine::sync::AtomicBool;

/// The contents of a transaction.
#[derive(Debug, Default)]
pub(crate) struct Buffered {
    pub(crate) writes: Writes,
    /// An upper bound for the size of the records, including the positions (consumer offsets) that are not in `writes`
    /// yet.
    pub(crate) bytes: usize,
    /// `None` until the transaction reads.
    pub(crate) reads: Option<Box<TransactionReads>>,
}

impl Buffered {
    /// The size that counts against `buffer.memory`.
    #[inline]
    pub(crate) fn total_bytes(&self) -> usize {
        self.bytes + self.reads.as_ref().map_or(0, |reads| reads.bytes)
    }

    fn is_large(&self) -> bool {
        self.bytes >= LARGE_BYTES.get()
    }

    /// The topics that the transaction reads or writes, on which it may need an *admission claim*: a lock that keeps
    /// conflicting commits from overlapping.
    ///
    /// `__consumer_offsets` is left out. No transaction can read that topic, and a claim on it would hold up every
    /// commit that sets a position.
    pub(crate) fn topics(&self) -> Topics {
        let partitions = self.writes.values().map(|write| &write.partition);
        let written =
            partitions.filter(|partition| partition.topic_partition().topic != CONSUMER_OFFSETS_TOPIC);
        let read = self.reads.iter().flat_map(|reads| reads.topics());
        written.map(|partition| partition.0.topic_serial).chain(read).collect()
    }

    /// Takes an [admission](super::admission) claim, which waits for the commits that must come first. Returns `None`
    /// for a small commit without reads, which needs a claim only if the queue asks for one.
    async fn claim(&self, queue: &CommitQueue) -> Option<Claim> {
        let access = if self.is_large() {
            Access::Exclusive
        } else if self.reads.is_some() {
            Access::Checked
        } else {
            return None;
        };
        Some(queue.admission.claim(access, self.topics()).await)
    }
}

/// How a commit has ended, for its caller and for the producer's next commit.
#[derive(Debug)]
pub(crate) struct CommitOutcome {
    /// The partitions and offsets of the committed records.
    pub(crate) result: Result<Placed>,
    /// The producer id and epoch for the next transaction, or why the producer cannot continue.
    pub(crate) next: Result<ProducerIdAndEpoch>,
}

impl CommitOutcome {
    pub(crate) fn fatal(error: StoreError) -> Self {
        Self { result: Err(error.clone()), next: Err(error) }
    }

    /// The outcome of a commit that has written nothing. The producer can continue, unless it is fenced.
    fn refused(error: StoreError, producer: ProducerIdAndEpoch) -> Self {
        if error.is_fenced() { Self::fatal(error) } else { Self { result: Err(error), next: Ok(producer) } }
    }
}

/// Commits a transaction, by one of the three routes in the table at the top of this file.
///
/// `holder` is the state of the producer that has the transactional id. While `passes` are held, no topic in which the
/// transaction sets a position can be deleted. `claim` is given if the transaction already holds an exclusive admission
/// claim, which it gets when it is retried after repeated conflicts.
///
/// # Errors
/// It returns `Err` only if the producer cannot continue. Any other error is in the [`CommitOutcome`]. The functions of
/// the three routes follow the same rule.
pub(crate) async fn commit(
    queue: &Arc<CommitQueue>,
    holder: &Holder,
    producer: ProducerIdAndEpoch,
    buffered: Buffered,
    passes: Vec<Pass>,
    claim: Option<Claim>,
    caller: CallMode,
) -> Result<CommitOutcome> {
    if buffered.writes.is_empty() && buffered.reads.is_none() {
        return Ok(CommitOutcome { result: Ok(Vec::new()), next: Ok(producer) });
    }
    holder.check()?;

    // This is false with replicas or a marker transport.
    let is_ordered_by_journal = queue.requests.catalog.context.orders_commits();
    let claim = match claim {
        None if is_ordered_by_journal => buffered.claim(queue).await,
        None => None,
        Some(claim) => Some(claim.widen(buffered.topics()).await),
    };

    let is_large = buffered.is_large();
    let topics = if is_ordered_by_journal { Topics::new() } else { buffered.topics() };
    let Buffered { writes, bytes, mut reads } = buffered;

    // Usually the batch checks the reads, but there are two reasons to check them now. A commit without writes joins no
    // later batch. And a large commit should not write its records in vain. This check also waits for the small commits
    // that were queued before the claim.
    let checks_reads_now = writes.is_empty() || is_large;
    if checks_reads_now && let Some(unchecked) = reads.take() {
        match queue.check(unchecked, caller).await? {
            ReadCheck::Unchanged(checked) => reads = Some(checked),
            ReadCheck::Failed(error) => return Ok(CommitOutcome::refused(error, producer)),
        }
    } else if is_large && is_ordered_by_journal {
        // Those small commits would otherwise land between this commit's records.
        queue.wait_for_queued(caller).await?;
    }
    if writes.is_empty() {
        return Ok(CommitOutcome { result: Ok(Vec::new()), next: Ok(producer) });
    }

    let writes = Vec::from_iter(writes.into_values());
    let commit = NewCommit { id: Arc::clone(&holder.id), producer, writes, reads };
    if !is_ordered_by_journal {
        assert!(commit.reads.is_none(), "such a store refuses reads");
        commit_replicated(queue, holder, commit, topics, passes).await
    } else if is_large {
        commit_large(queue, holder, commit, caller).await
    } else {
        commit_small(queue, holder, commit, bytes, claim, caller).await
    }
}

/// Takes all five steps in [`CommitBatch::run`], where the journal keeps their order.
async fn commit_small(
    queue: &Arc<CommitQueue>,
    holder: &Holder,
    mut commit: NewCommit,
    bytes: usize,
    mut claim: Option<Claim>,
    caller: CallMode,
) -> Result<CommitOutcome> {
    let mut attempts = 0;
    loop {
        let producer = commit.producer;
        // Compress and checksum the records on the caller's task, so that the thread that runs the batch for all
        // commits does not have to.
        commit.seal();
        let submission = Submission::Small { commit, bytes, has_claim: claim.is_some() };
        let refusal = match queue.submit(submission, caller).await? {
            CommitVerdict::Ended(ended) => return Ok(wait_until_visible(ended).await),
            CommitVerdict::Refused(refusal) => refusal,
            CommitVerdict::NeedsClaim(returned) => {
                commit = *returned;
                let topics = commit.writes.iter().map(|write| write.partition.0.topic_serial).collect();
                claim = Some(queue.admission.claim(Access::Small, topics).await);
                continue;
            }
            CommitVerdict::Checked(..) => unreachable!("the commit has writes"),
        };

        attempts += 1;
        commit = match prepare_retry(&queue.requests, holder, *refusal, attempts).await {
            Ok(commit) => commit,
            Err(error) => return Ok(CommitOutcome::refused(error, producer)),
        };
    }
}

/// Takes steps 1 and 2 by itself, and steps 3 to 5 in a [`CommitBatch`].
async fn commit_large(
    queue: &Arc<CommitQueue>,
    holder: &Holder,
    mut commit: NewCommit,
    caller: CallMode,
) -> Result<CommitOutcome> {
    // Step 1.
    let mut attempts = 0;
    let mut begun = loop {
        attempts += 1;
        let producer = commit.producer;
        let refusal = match CommitBatch::new(&queue.requests)?.queue_ongoing_alone(commit)? {
            OngoingResult::Begun(begun) => break begun,
            OngoingResult::Refused(refusal) => refusal,
        };
        commit = match prepare_retry(&queue.requests, holder, *refusal, attempts).await {
            Ok(commit) => commit,
            Err(error) => return Ok(CommitOutcome::refused(error, producer)),
        };
    };

    // Step 2. A record batch either follows Ongoing in the journal, or bypasses the journal after flushing it.
    let producer = begun.producer();
    let writes = begun.writes.iter_mut().map(|write| (write, Verified::Exclusive));
    let sync_by = if caller == CallMode::Blocking { SyncBy::ThisThread } else { SyncBy::GroupCommit };
    let appended = append_records(producer, writes, sync_by, None).await;
    begun.placed = appended.placed;
    begun.result = appended.result;

    // Steps 3 to 5. The journal does not order the records that bypassed it, so they must be durable by now.
    // In `PageCache` mode that only means written.
    debug_assert!(
        begun.result.is_err()
            || begun.placed.iter().all(|(partition, offsets)| {
                let end = Offset(offsets.end);
                let log = partition.log();
                log.durable_offset() >= end
                    || (sync_by == SyncBy::ThisThread && log.is_covered_by_journal(end))
            })
    );
    let CommitVerdict::Ended(ended) = queue.submit(Submission::Large(Box::new(begun)), caller).await? else {
        unreachable!("only step 1 refuses a commit");
    };
    // The commit's markers are visible. Dropping these entries tells later commits in the same partitions that they
    // need not wait for this one any longer.
    drop(appended.written);
    Ok(wait_until_visible(ended).await)
}

/// Has the coordinator take the steps as for a Kafka client. Each step starts only when the high watermark has passed
/// the previous step's records. Those records then survive a crash and a change of leader.
async fn commit_replicated(
    queue: &CommitQueue,
    holder: &Holder,
    mut commit: NewCommit,
    topics: Topics,
    passes: Vec<Pass>,
) -> Result<CommitOutcome> {
    let requests = &queue.requests;
    let id = &*holder.id;

    // Step 1.
    let guards = match add_partitions(requests, holder, &mut commit).await {
        Ok(guards) => guards,
        Err(error) => return Ok(CommitOutcome::refused(error, commit.producer)),
    };
    let producer = commit.producer;

    // Step 2. Even a small commit appends partition by partition, so only a claim keeps its records together. The claim
    // ends with the last append, and so commits still overlap their waits for replication.
    let claim = queue.admission.claim(Access::Exclusive, topics).await;
    let appended = match commit.writes.iter().try_for_each(Write::check_partitioning) {
        Ok(()) => {
            let writes = commit.writes.iter_mut().zip(guards);
            append_records(producer, writes, SyncBy::GroupCommit, Some(claim)).await
        }
        Err(conflict) => {
            drop(claim);
            AppendedRecords::none(conflict)
        }
    };
    // The positions are now in the log, where a deletion of their topic finds them. So let such a deletion proceed. It
    // must not have to wait for the caller's marker transport.
    drop(passes);

    // Step 3. The decision is to commit only if every record was acknowledged.
    // `next` is `None` if the coordinator has ended the transaction by itself.
    let next = match decide(requests, id, producer, appended.result.is_ok()).await {
        Ok(next) => Some(next),
        // The coordinator is aborting the transaction. Do not return yet, because later commits on these partitions
        // must keep waiting until its markers are written.
        Err(StoreError::Coordinator(ProducerFenced | InvalidTxnState)) => None,
        Err(error) => return Err(error),
    };

    // The coordinator takes steps 4 and 5. The caller waits only for step 4.
    let markers = wait_for_markers(requests, id, &appended.written).await;
    match next {
        Some(next) => {
            let result = appended.result.and(markers).map(|()| appended.placed);
            Ok(CommitOutcome { result, next: Ok(next) })
        }
        None => {
            // Get a producer id and epoch for the next transaction. If a timeout has aborted this transaction, the
            // coordinator still accepts the producer's old epoch in that request.
            let next = renew(requests, holder, producer).await?;
            Ok(CommitOutcome { result: Err(TransactionAbortable.into()), next: Ok(next) })
        }
    }
}

/// Removes the cause of a refusal, and returns the commit for another attempt. Fails if the cause cannot be removed.
async fn prepare_retry(
    requests: &Requests,
    holder: &Holder,
    RefusedCommit { mut commit, error }: RefusedCommit,
    attempts: usize,
) -> Result<NewCommit> {
    match error {
        // A conflict goes to the caller, who then repeats the transaction. A producer that was fenced during the commit
        // must not do that, so `holder.check` gives it the error for being fenced instead.
        error if error.is_conflict() => {
            holder.check()?;
            return Err(error);
        }
        error if attempts > ATTEMPTS => return Err(error),

        // The transactional id has expired.
        StoreError::Coordinator(InvalidProducerIdMapping) => {
            commit.producer = renew(requests, holder, commit.producer).await?;
        }
        StoreError::Coordinator(ConcurrentTransactions | CoordinatorLoadInProgress) => {
            until_idle(requests, &holder.id).await?;
        }
        error => return Err(error),
    }
    Ok(commit)
}

/// Waits until readers see a commit whose markers are durable. An earlier large commit that is still open in a
/// partition hides the records there, which can happen only in `__consumer_offsets`.
async fn wait_until_visible(ended: BegunCommit) -> CommitOutcome {
    let next = Ok(ended.producer());
    let mut result = ended.result;
    let no_further_check = || Ok(());
    for (partition, offsets) in &ended.placed {
        let last = Offset(offsets.end - 1);
        result = result.and(partition.wait_visible(partition.role(), last, no_further_check).await);
    }
    CommitOutcome { result: result.map(|()| ended.placed), next }
}

/// Adds all partitions with one Ongoing record, and returns a verification guard (KIP-890) for each. If the producer
/// has lost its transactional id, takes the id back and tries once more.
async fn add_partitions(
    requests: &Requests,
    holder: &Holder,
    commit: &mut NewCommit,
) -> Result<Vec<Verified>> {
    match try_add_partitions(requests, commit).await {
        Err(StoreError::Coordinator(InvalidProducerIdMapping | ProducerFenced)) => {
            commit.producer = renew(requests, holder, commit.producer).await?;
            try_add_partitions(requests, commit).await
        }
        added => added,
    }
}

async fn try_add_partitions(requests: &Requests, commit: &NewCommit) -> Result<Vec<Verified>> {
    let ProducerIdAndEpoch { producer_id, producer_epoch } = commit.producer;
    let now_ms = requests.catalog.context.now_ms();
    let first_sequence = 0;
    // This is a feature of transaction version 2, which the store's producers use.
    let supports_epoch_bump = true;

    // Take the guards before adding the partitions. A marker that arrives later voids them, so no record can follow an
    // abort.
    let mut guards = Vec::with_capacity(commit.writes.len());
    for Write { partition, .. } in &commit.writes {
        partition.check_writable()?;
        let guard = partition.log().start_verification(
            producer_id,
            first_sequence,
            producer_epoch,
            supports_epoch_bump,
            now_ms,
        );
        guards.push(Verified::By(guard.map_err(|_| ProducerFenced)?));
    }

    let partitions = partition_set(&commit.writes);
    with_retries(requests, || requests.add(&commit.id, commit.producer, &partitions, V2)).await?;
    Ok(guards)
}

/// Writes PrepareCommit or PrepareAbort, and returns the producer id and epoch for the next transaction.
async fn decide(
    requests: &Requests,
    id: &[u8],
    producer: ProducerIdAndEpoch,
    is_committed: bool,
) -> Result<ProducerIdAndEpoch> {
    // The coordinator would take an abort with a fenced epoch for a retry, and return the newer producer's epoch.
    if !is_committed && is_fenced(requests, id, producer) {
        return Err(ProducerFenced.into());
    }

    // An attempt that times out gets CoordinatorNotAvailable, although its record may have been written.
    let may_be_written = AtomicBool::new(false);
    let end = || async {
        let answer = requests.end(id, producer, is_committed, V2).await;
        if let Err(StoreError::Coordinator(CoordinatorNotAvailable)) = answer {
            may_be_written.store(true, Ordering::Relaxed);
        }
        answer
    };

    match with_retries(requests, end).await {
        // An attempt that timed out may have committed, and a newer producer may have taken the id before the next
        // attempt. These errors would wrongly tell the caller that nothing was committed, so report an unknown outcome.
        Err(StoreError::Coordinator(ProducerFenced | InvalidTxnState | TransactionAbortable))
            if is_committed && may_be_written.load(Ordering::Relaxed) =>
        {
            Err(CoordinatorNotAvailable.into())
        }
        answer => answer,
    }
}

/// Waits for every partition, also after an error, and returns the first error.
async fn wait_for_markers(requests: &Requests, id: &[u8], written: &[PartitionPresence]) -> Result<()> {
    let mut result = Ok(());
    for PartitionPresence { partition, role, last, .. } in written {
        result = result.and(partition.wait_visible(*role, *last, || requests.check_served(id)).await);
    }
    result
}
