//! Repeats a transaction after a conflict.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::priority::Priority;
use super::producer::{Producer, Transaction};
use super::running::Running;
use crate::store::commit::admission::Topics;
use crate::store::commit::pending::{Announcement, PendingCommit};
use crate::store::commit::queue::Caller;
use crate::store::error::{Result, StoreError};
use crate::store::task::block_on;
use crate::threshold::Threshold;

/// The most attempts without priority.
const PLAIN_ATTEMPTS: Threshold<u32> = Threshold::new(8, &[1, 3]);
/// A conflict in a batch uses up this many of them, because it has waited for a sync.
const BATCH_CONFLICT_COST: u32 = 3;
const PRIORITY_ATTEMPTS: u32 = 6;
/// The first lease is the longer of this and four times the longest run so far. Each further lease is twice as long.
const LEASE_MIN: Duration = Duration::from_millis(50);
/// The pause before the second attempt with priority, in which a client's open transaction may end. It doubles too.
const FIRST_PAUSE: Duration = Duration::from_millis(20);

/// How an attempt has ended.
enum Attempt<T> {
    Done(T),
    /// A pending commit has made it pointless to submit this one.
    Outdated(StoreError),
    Conflict(StoreError),
}

/// The topics and the time that the attempts of one call have needed so far.
#[derive(Default)]
struct AttemptHistory {
    topics: Topics,
    longest_run: Duration,
}

impl Producer {
    /// Runs `body` in a transaction and commits it, and repeats both after a [conflict](StoreError::is_conflict).
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let visits = store.topic("visits", redrive::TopicConfig::partitions(1).compacted())?;
    /// let table = visits.table()?;
    /// let count = store.producer("web")?.transact(|txn| {
    ///     let count = txn.get(&table, "/home")?.map_or(0, |value| value[0]) + 1;
    ///     txn.send(&visits, 0, "/home", [count])?;
    ///     Ok::<_, redrive::StoreError>(count)
    /// })?;
    /// assert_eq!(count, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// **`body` must have no effect but its transaction and its result.** It runs up to 14 times, and a run that is repeated may have
    /// seen values that never held together. It also sees the writes of other such calls that are still waiting for their sync, so
    /// that updates of one key can share a sync. The call returns only once all that its last run has read is durable.
    ///
    /// If `body` fails, nothing is written. Its reads are checked all the same, so its error is never due to an outdated value.
    ///
    /// After a few conflicts the call gets priority, in turn with others: commits and [`Topic::append`](crate::Topic::append) on its
    /// topics wait while `body` runs, and so do the commits of this producer. So neither a hot key nor a long transaction starves.
    /// They wait for at most four times the longest earlier run or 50 ms, whichever is more, and twice as long in each of five further
    /// attempts. `append_async` and a broker's clients never wait, so a steady stream of their writes to a key can fail every attempt.
    /// So does a client's open transaction that has or hides a record of the key.
    ///
    /// # Errors
    /// That of `body`; those of [`begin`](Self::begin) and [`Transaction::commit`]; the last conflict, if every attempt had one.
    pub fn transact<T, E: From<StoreError>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        block_on(self.repeat(body, Caller::Blocking))?
    }

    /// Like [`transact`](Self::transact), as a future. `body` runs where the future is polled. If the future is dropped, a commit that
    /// has started continues, and is not repeated.
    pub async fn transact_async<T, E: From<StoreError>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        self.repeat(body, Caller::Async).await?
    }

    async fn repeat<T, E>(
        &self,
        mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
        caller: Caller,
    ) -> Result<Result<T, E>> {
        let mut history = AttemptHistory::default();
        let mut spent = 0;
        while spent < PLAIN_ATTEMPTS.get() {
            match self.attempt(&mut body, None, &mut history, caller).await? {
                Attempt::Done(result) => return Ok(result),
                Attempt::Outdated(_) => spent += 1,
                Attempt::Conflict(_) => spent += BATCH_CONFLICT_COST,
            }
        }

        let mut lease = LEASE_MIN.max(history.longest_run.saturating_mul(4));
        let mut pause = FIRST_PAUSE;
        let mut attempts_left = PRIORITY_ATTEMPTS;
        loop {
            let topics = history.topics.clone();
            let priority = Priority::acquire(&self.engine.commits, &self.holder, topics, lease).await?;
            attempts_left -= 1;
            match self.attempt(&mut body, Some(priority), &mut history, caller).await? {
                Attempt::Done(result) => return Ok(result),
                Attempt::Outdated(conflict) | Attempt::Conflict(conflict) if attempts_left == 0 => {
                    return Err(conflict);
                }
                Attempt::Outdated(_) | Attempt::Conflict(_) => {}
            }
            self.engine.context().sleep_until(Instant::now() + pause).await;
            lease *= 2;
            pause *= 2;
        }
    }

    async fn attempt<T, E>(
        &self,
        body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
        priority: Option<Priority>,
        history: &mut AttemptHistory,
        caller: Caller,
    ) -> Result<Attempt<Result<T, E>>> {
        let mut transaction = self.begin()?;
        // An attempt with priority must not depend on pending commits, because those wait for its claim.
        transaction.reads_pending = priority.is_none();
        let started = Instant::now();
        let result = body(&mut transaction);
        history.longest_run = history.longest_run.max(started.elapsed());
        if result.is_err() {
            transaction.discard_writes();
        }

        let passes = transaction.admit_positions()?;
        let topics = transaction.buffered.topics();
        history.topics.extend(&topics);
        let turn = match priority {
            Some(priority) => match priority.into_turn(&transaction.producer.holder, &topics) {
                Some(turn) => Ok(turn),
                None => transaction.take_turn(),
            },
            None => transaction.publish_pending(),
        };
        let mut running = match turn {
            Err(error) if error.is_conflict() => return Ok(Attempt::Outdated(error)),
            turn => turn?,
        };
        running.passes = passes;
        let committed = match caller {
            Caller::Blocking => transaction.run_here(running),
            Caller::Async => transaction.run_in_background(Ok(running)).await,
        };
        match committed {
            Ok(_) => Ok(Attempt::Done(result)),
            Err(error) if error.is_conflict() => Ok(Attempt::Conflict(error)),
            Err(error) => Err(error),
        }
    }
}

impl Transaction {
    /// Takes the producer's next turn, and lets later attempts read the writes.
    ///
    /// # Errors
    /// A conflict with a pending commit.
    fn publish_pending(&mut self) -> Result<Running> {
        let Some(reads) = &self.buffered.reads else { return self.take_turn() };
        let commit = PendingCommit::new();
        let sources = Vec::from_iter(reads.sources().cloned());
        let writes = if self.buffered.is_large() {
            Vec::new()
        } else {
            reads.copy_writes(&self.buffered.writes, &commit)
        };

        let shared = Arc::clone(&self.producer.engine.commits.pending);
        let mut pending = shared.lock();
        reads.check_against_pending(&pending)?;
        // Before anything can read the writes. A reader waits for this commit, and so must not get an earlier turn of the producer.
        let mut running = self.take_turn()?;
        let number = pending.add(&commit, sources, writes);
        drop(pending);

        self.buffered.reads.get_or_insert_default().announced = Some(Arc::clone(&commit));
        running.announcement = Some(Announcement { pending: shared, commit, number, is_committed: false });
        Ok(running)
    }
}
