//! Futures of `transact_async` whose task does something else. All times are simulated.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::{Duration, Instant};

use redrive::{Producer, Result, Store, TopicConfig, block_on};

/// The time of a slow closure. It is longer than any pause that the scheduler gives a thread.
pub(super) const SLOW_RUN: Duration = Duration::from_secs(2);

/// By default, `transact_async` asks for priority after this many conflicts.
const CONFLICTS_BEFORE_PRIORITY: u32 = 3;

/// Polls a future of `producer`, and after each poll waits for a later commit of that producer. Drops the future after `polls_max`.
/// Also returns the longest of the waits.
pub(super) fn poll_between_commits<T>(
    producer: &Producer,
    future: impl Future<Output = T>,
    polls_max: u64,
) -> Result<(Option<T>, Duration)> {
    let mut future = pin!(future);
    let mut longest_wait = Duration::ZERO;
    for _ in 0..polls_max {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return Ok((Some(output), longest_wait));
        }

        // Priority holds up all commits of its producer. An empty one shows that wait, and causes no conflict.
        let started = Instant::now();
        block_on(producer.begin()?.commit_async())?;
        longest_wait = longest_wait.max(started.elapsed());
    }
    Ok((None, longest_wait))
}

/// The longest time for which a slow transaction that asks for priority delays a commit, while its closure is not running.
pub(super) fn longest_delay(store: &Store) -> Result<Duration> {
    let topic = store.topic("contended", TopicConfig::partitions(1))?;
    let producer = store.producer("slow")?;

    let mut runs = 0;
    let future = producer.transact_async(|transaction| {
        runs += 1;
        transaction.expect_no_records_from(&topic, 0, topic.offsets(0)?.end)?;

        // Priority may last four times as long as the closure's longest run, so one slow run is enough.
        if runs == 1 {
            thread::sleep(SLOW_RUN);
        }
        // This append breaks the expectation above, and so forces a conflict.
        if runs <= CONFLICTS_BEFORE_PRIORITY {
            block_on(topic.append_async(0, "rival", ""))?;
        }
        transaction.send(&topic, 0, "slow", "")
    });

    let (result, longest_wait) = poll_between_commits(&producer, future, u64::MAX)?;
    result.expect("the future was polled to its end").map(|()| longest_wait)
}
