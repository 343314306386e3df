//! [`Producer::transact`], which repeats a transaction after a conflict.
//!
//! The first few attempts are plain transactions. Later attempts run with [priority](crate::store::commit::priority), so that the
//! transaction does not starve. That module explains leases and offers.

use std::thread;
use std::time::{Duration, Instant};

use super::producer::{Producer, Transaction};
use crate::format::types::Offset;
use crate::store::commit::Buffered;
use crate::store::commit::check::is_outdated_for_good;
use crate::store::commit::priority::{Priority, PriorityOutcome, Scope};
use crate::store::commit::queue::CallMode;
use crate::store::error::{Result, StoreError};
use crate::store::partition::partition::Partition;
use crate::store::task::block_on;
use crate::sys::threshold::Threshold;

/// The number of attempts before a call asks for priority.
const PLAIN_ATTEMPTS: Threshold<usize> = Threshold::new(BACKOFFS.len() + 1, &[1]);
/// The sleeps of a blocking call between its plain attempts. Only one update of a hot key can win in each sync, and
/// threads that retry at once slow the winner down with their wake-ups.
const BACKOFFS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(8)];
/// The number of conflicts despite priority after which a call fails.
const PRIORITY_ATTEMPTS: u32 = 6;
/// The shortest lease. The first lease is four times the closure's longest run without priority, if that is longer. The
/// lease doubles with each conflict despite priority.
const LEASE_MIN: Duration = Duration::from_millis(50);
/// The pause after the first conflict despite priority, in which a client's open transaction may end. It doubles with
/// each further conflict.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// The time within which a future must be polled to take its first offer of priority.
const FIRST_OFFER: Duration = Duration::from_millis(1);
/// After an expired offer, the next offer lasts twice as long, up to this limit, so that a future on a busy runtime
/// does not starve.
const OFFER_MAX: Duration = Duration::from_millis(32);
/// The number of expired offers after which a conflict fails the call. Other commits have then waited for about a
/// second in all.
const MISSED_OFFERS_MAX: u32 = 32;

/// How an attempt has ended.
enum AttemptEnd<T> {
    Done(T),
    Conflict(StoreError),
}

/// The findings of one call's attempts so far.
#[derive(Default)]
struct AttemptHistory {
    /// The topics of the last plain attempt and of all later attempts, which priority has to cover. It is `None` before
    /// the last plain attempt, so that most calls do not pay for collecting them.
    scope: Option<Scope>,
    /// The time of the closure's longest run without priority. Runs with priority are left out, because such a closure
    /// may have been blocked until its own lease expired.
    longest_run: Duration,
    /// The partition's serial number and the offset of an `expect_no_records_from` that will conflict in every later
    /// attempt, if one was found.
    outdated_end: Option<(usize, Offset)>,
}

impl AttemptHistory {
    /// Adds an attempt's topics and read partitions to `scope`, if those are being collected.
    fn note_topics(&mut self, buffered: &Buffered) {
        let Some(scope) = &mut self.scope else { return };
        scope.topics.extend(buffered.topics());
        for partition in buffered.reads.iter().flat_map(|reads| reads.partitions()) {
            scope.read_partitions.insert(partition.0.serial, partition);
        }
    }

    /// Notes the conflict of an attempt, and returns whether another attempt may succeed. `ends` has the offsets that
    /// the attempt passed to `expect_no_records_from`.
    ///
    /// A retry is pointless if the closure has repeated an offset that was already outdated before it ran. Such a
    /// closure evidently does not take the offset from the log.
    fn note_conflict(&mut self, conflict: &StoreError, ends: &[(Partition, Offset)]) -> bool {
        let StoreError::OffsetConflict { partition: name, .. } = conflict else { return true };
        for (partition, end) in ends.iter().filter(|(partition, _)| partition.topic_partition() == name) {
            let expected = Some((partition.0.serial, *end));
            if self.outdated_end == expected {
                return false;
            }
            // A read error is ignored here, because the next attempt's check reports it.
            if is_outdated_for_good(partition, *end).unwrap_or(false) {
                self.outdated_end = expected;
            }
        }
        true
    }
}

impl Producer {
    /// Runs `body` in a transaction and commits it, and repeats both after a [conflict](StoreError::is_conflict).
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let store = redrive::Store::open(&dir)?;
    /// let visits = store.topic("visits", redrive::TopicConfig::partitions(1).compacted())?.table()?;
    /// let count = store.producer("web")?.transact(|txn| {
    ///     let count = txn.get(&visits, "/home")?.map_or(0, |value| value[0]) + 1;
    ///     txn.put(&visits, "/home", [count])?;
    ///     Ok::<_, redrive::StoreError>(count)
    /// })?;
    /// assert_eq!(count, 1);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// **`body` must have no effect but its transaction and its result.** It sees only committed values, as in a loop
    /// of [`begin`](Self::begin) and [`Transaction::commit`], but a run that is repeated may have read them from
    /// different commits.
    ///
    /// If `body` fails, nothing is written. Its reads are checked all the same, so its error is never due to an
    /// outdated value.
    ///
    /// The call sleeps for 1 ms after its first conflict, and for 8 ms after its second. After the third it gets
    /// priority, in turn with other calls: while `body` runs, commits and [`Topic::append`](crate::Topic::append) on
    /// its topics wait, and so do this producer's commits. So neither a hot key nor a long transaction starves. The
    /// other writers wait for at most four times the longest earlier run or 50 ms, whichever is more. That limit
    /// doubles in each of five further attempts.
    ///
    /// `append_async` and a broker's clients never wait, so a steady stream of their writes to a key can fail every
    /// attempt. So can a client's open transaction that has or hides a record of the key.
    ///
    /// # Errors
    /// The error of `body`; the errors of [`begin`](Self::begin) and [`Transaction::commit`]; the sixth conflict
    /// despite priority; an [`OffsetConflict`](StoreError::OffsetConflict) as soon as `body` repeats an offset that is
    /// outdated for good.
    pub fn transact<T, E: From<StoreError>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        block_on(self.repeat(body, CallMode::Blocking))?
    }

    /// Like [`transact`](Self::transact), as a future, and without the two sleeps. `body` runs where the future is
    /// polled. If the future is dropped, a commit that has started continues, and is not repeated.
    ///
    /// A future that is not polled within 1 ms of its turn for priority loses that turn, and its next attempt runs
    /// without priority. It gets twice as long to react each time, up to 32 ms, and returns the conflict once it has
    /// let 32 turns expire.
    pub async fn transact_async<T, E: From<StoreError>>(
        &self,
        body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        self.repeat(body, CallMode::Async).await?
    }

    /// Runs attempts until one ends without a conflict. The inner result is that of `body`.
    async fn repeat<T, E>(
        &self,
        mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
        caller: CallMode,
    ) -> Result<Result<T, E>> {
        let mut history = AttemptHistory::default();
        let plain_attempts = PLAIN_ATTEMPTS.get();
        for attempt in 1..=plain_attempts {
            let is_last = attempt == plain_attempts;
            history.scope = is_last.then(Scope::default);
            let priority = None;
            if let AttemptEnd::Done(result) = self.attempt(&mut body, priority, &mut history, caller).await? {
                return Ok(result);
            }
            if caller == CallMode::Blocking && !is_last {
                thread::sleep(BACKOFFS[attempt - 1]);
            }
        }

        // All plain attempts have conflicted. Each further attempt first asks for priority.
        let queue = &self.engine.commits;
        let mut offer_time = FIRST_OFFER;
        let mut missed_offers = 0;
        // The conflicts of attempts that had priority on all their topics.
        let mut conflicts = 0;
        loop {
            let scope = history.scope.get_or_insert_default();
            let topic_count = scope.topics.len();
            let lease = LEASE_MIN.max(history.longest_run * 4) * (1 << conflicts);
            let outcome = match caller {
                CallMode::Blocking => {
                    PriorityOutcome::Acquired(Priority::acquire(queue, &self.holder, scope, lease).await?)
                }
                CallMode::Async => {
                    Priority::acquire_async(queue, &self.holder, scope, offer_time, lease).await?
                }
            };
            let priority = match outcome {
                PriorityOutcome::Acquired(priority) => Some(priority),
                PriorityOutcome::MissedOffer => {
                    offer_time = OFFER_MAX.min(offer_time * 2);
                    missed_offers += 1;
                    None
                }
                PriorityOutcome::MissedLivenessCheck => None,
            };

            let has_priority = priority.is_some();
            let conflict = match self.attempt(&mut body, priority, &mut history, caller).await? {
                AttemptEnd::Done(result) => return Ok(result),
                AttemptEnd::Conflict(conflict) => conflict,
            };

            if missed_offers == MISSED_OFFERS_MAX {
                return Err(conflict);
            }
            let has_new_topics = history.scope.as_ref().is_some_and(|scope| scope.topics.len() > topic_count);
            if !has_priority || has_new_topics {
                // The attempt had no priority, or used topics that its priority did not cover. An attempt with priority
                // on all of its topics may still succeed, so this conflict does not count.
                continue;
            }
            if conflicts + 1 == PRIORITY_ATTEMPTS {
                return Err(conflict);
            }
            self.engine.context().sleep_until(Instant::now() + FIRST_PAUSE * (1 << conflicts)).await;
            conflicts += 1;
        }
    }

    /// Runs `body` once and commits. If `body` fails, the commit only checks its reads.
    async fn attempt<T, E>(
        &self,
        body: &mut impl FnMut(&mut Transaction) -> Result<T, E>,
        priority: Option<Priority>,
        history: &mut AttemptHistory,
        caller: CallMode,
    ) -> Result<AttemptEnd<Result<T, E>>> {
        let mut transaction = self.begin()?;
        let started = Instant::now();
        let result = body(&mut transaction);
        if priority.is_none() {
            history.longest_run = history.longest_run.max(started.elapsed());
        }
        if result.is_err() {
            transaction.discard_writes();
        }

        // The passes keep the topics in which the transaction has set consumer offsets from being deleted.
        let passes = transaction.admit_positions()?;
        history.note_topics(&transaction.buffered);
        // The commit consumes the transaction, so first copy the offsets that it passed to `expect_no_records_from`.
        let expected_ends =
            Vec::from_iter(transaction.buffered.reads.iter().flat_map(|reads| reads.ends.values().cloned()));

        // A producer's commits take turns. Priority includes a turn, unless its lease has expired.
        let priority_turn = priority.and_then(|priority| priority.into_turn(&transaction.producer.holder));
        let mut running = match priority_turn {
            Some(turn) => turn,
            None => transaction.take_turn()?,
        };
        running.passes = passes;

        let committed = match caller {
            CallMode::Blocking => transaction.run_on_this_thread(running),
            CallMode::Async => transaction.run_in_background(Ok(running)).await,
        };
        match committed {
            Ok(_) => Ok(AttemptEnd::Done(result)),
            Err(error) if error.is_conflict() => {
                let may_succeed = history.note_conflict(&error, &expected_ends);
                if may_succeed { Ok(AttemptEnd::Conflict(error)) } else { Err(error) }
            }
            Err(error) => Err(error),
        }
    }
}
