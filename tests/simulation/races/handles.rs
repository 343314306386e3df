//! Handles that outlive their store or their topic.

use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::thread;
use std::time::Duration;

use redrive::store::PartitionSnapshot;
use redrive::{StoreError, TopicConfig, block_on};

use super::client::Client;
use super::counter::{EVENTS, Place, STATE, by_counter};
use super::session::{Attempt, Session};
use crate::rules::{Checked, Invariant};
use crate::scheduler::lock;

pub(super) struct KeptSnapshot {
    pub(super) snapshot: PartitionSnapshot,
    pub(super) partition: i32,
    /// The [`Session::process`] that took the snapshot, which does not survive a crash.
    pub(super) process: u64,
    /// The counts that each counter has had while it was taken.
    pub(super) counts: Vec<RangeInclusive<u64>>,
}

impl Client<'_> {
    /// Checks that the closed store refuses every call, and that the kept snapshot still shows its old counts.
    pub(super) fn use_old_handles(&mut self) -> Attempt {
        if let Some(closed) = &self.race.closed_session {
            check_closed(closed)?;
        }

        // Most snapshots are kept until their store is closed.
        let is_due = self.race.closed_session.is_some() || self.random.once_in(4);
        let kept = lock(&self.race.snapshot).take_if(|_| is_due);
        let Some(kept) = kept.filter(|kept| kept.process == self.session.process) else { return Ok(()) };

        // The snapshot must outlast the removal of its segments.
        self.session.topics[STATE].compact()?;
        self.session.store.remove_deleted()?;

        let records: Vec<_> = kept.snapshot.iter().collect::<Result<_, _>>()?;
        let changes = by_counter(&records, kept.partition);
        for counter in self.counters_in(Place { topic: STATE, partition: kept.partition }) {
            let count = counter.count_in_table(&changes[counter.number])?;
            let allowed = &kept.counts[counter.number];
            Invariant::Tables.require(allowed.contains(&count), || {
                format!("an old snapshot has {} at {count}, outside {allowed:?}", counter.name())
            })?;
        }
        Ok(())
    }

    /// Two threads create the topic. One then deletes it, while the other commits to it and waits for it.
    pub(super) fn delete_topic(&mut self) -> Attempt {
        let store = &self.session.store;
        let name = &format!("brief-{}", self.random.draw());
        let create = || match store.create_topic(name, TopicConfig::partitions(1).compacted()) {
            Err(StoreError::TopicExists(_)) => Ok(None),
            created => created.map(Some),
        };
        let (one, other) = concurrently(create, create);
        let topic = one?.xor(other?);
        let topic = topic
            .ok_or_else(|| Invariant::Topics.violated("not exactly one creation has succeeded".to_owned()))?;

        let table = topic.table()?;
        let mut transaction = store.producer(name)?.begin()?;
        transaction.set_position(name, &topic, 0, 1)?;
        if self.random.once_in(2) {
            transaction.send(&topic, 0, "key", "value")?;
        }

        // No record gets that far, so the deletion must end the wait.
        let distant_offset = 100;
        let commit_and_wait =
            || transaction.commit().and_then(|()| topic.wait(0, distant_offset, Duration::MAX));
        let (waited, deleted) = concurrently(commit_and_wait, || {
            self.linger();
            // After a failure, only a close ends the wait.
            let deleted = catch_unwind(AssertUnwindSafe(|| store.delete_topic(name)));
            if !matches!(deleted, Ok(Ok(_))) {
                let _ = store.close();
            }
            deleted.unwrap_or_else(|panic| resume_unwind(panic))
        });

        deleted?;
        refused("a wait", waited)?;
        refused("a read", topic.read_committed(0, ..))?;
        refused("a table", table.get("key"))?;
        refused("an append", topic.append(0, "key", "value"))?;
        refused("compaction", topic.compact())?;

        // A store that has stopped leaves the positions to the next open.
        store.check()?;
        let require_stable = false;
        let left = block_on(store.broker().fetch_offsets(name, None, require_stable))?;
        Ok(Invariant::Topics.require(left.is_empty(), || format!("a deleted topic has left {left:?}"))?)
    }
}

/// A closed store must refuse every call. Another store has the directory now, so any answer could be outdated.
fn check_closed(closed: &Session) -> Checked {
    let topic = &closed.topics[STATE];
    refused("a read", topic.read_committed(0, ..))?;
    refused("a lookup by time", topic.offset_for_time(0, i64::MAX))?;
    refused("a table", closed.table().and_then(|table| table.get("key")))?;
    refused("a snapshot", closed.table().and_then(|table| table.snapshot(0)))?;
    refused("a position", closed.store.position("reader", &closed.topics[EVENTS], 0))?;
    refused("a wait", topic.wait(0, i64::MAX, Duration::MAX))?;
    refused("an append", topic.append(0, "key", "value"))?;
    refused("compaction", topic.compact())?;
    refused("a deletion of records", topic.delete_records(0, 0))?;
    refused("a deletion", closed.store.delete_topic(topic.name()))?;
    refused("a sync", closed.store.sync())?;
    refused("a new producer", closed.store.producer("late"))?;
    for kept in &closed.producers {
        if let Some((producer, _)) = &*lock(kept) {
            refused("a transaction", producer.begin())?;
        }
    }
    Ok(())
}

fn refused<T>(call: &str, result: Result<T, StoreError>) -> Checked {
    Invariant::Topics.require(result.is_err(), || format!("{call} has succeeded after a close or deletion"))
}

pub(super) fn concurrently<A: Send, B>(one: impl FnOnce() -> A + Send, other: impl FnOnce() -> B) -> (A, B) {
    thread::scope(|scope| {
        let thread = scope.spawn(one);
        // The scope would replace the thread's panic with one of its own.
        let other = catch_unwind(AssertUnwindSafe(other));
        let both = thread.join().and_then(|one| Ok((one, other?)));
        both.unwrap_or_else(|panic| resume_unwind(panic))
    })
}
