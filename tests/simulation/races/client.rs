//! One thread of a round.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::thread;

use redrive_tests::logs::Rng;

use super::counter::{CONTESTED, NAMES, Place, STATE};
use super::plan::Operation;
use super::race::{Platform, Race};
use super::session::{Attempt, PlannedPanic, Session, Stop};
use crate::faults::{Fault, FaultKind};
use crate::rules::{Checked, Invariant};
use crate::scheduler::{hold_back, lock};
use crate::trace;

pub(super) struct Client<'a> {
    pub(super) race: &'a Race<'a>,
    pub(super) session: &'a Session,
    pub(super) random: Rng,
}

impl Client<'_> {
    /// Returns the operations that have succeeded.
    pub(super) fn run(&mut self, operations: &[Operation]) -> Checked<Vec<Operation>> {
        let mut succeeded = Vec::new();
        for operation in operations {
            // A read is much shorter than a write, so it looks at several of the places where a writer is held back.
            let repeats = if operation.is_read() { 1 + self.random.below(5) } else { 1 };
            for _ in 0..repeats {
                self.linger();
                // The store must not take a panic of its caller for one of its own.
                let is_unwinding = self.random.once_in(40);
                let mut attempt =
                    || self.attempt(&format!("{operation:?}"), |client| client.perform(*operation));
                let has_succeeded = if is_unwinding { while_unwinding(attempt) } else { attempt() }?;
                succeeded.extend(has_succeeded.then_some(*operation));
            }
        }
        Ok(succeeded)
    }

    /// Returns whether `work` has succeeded. It may fail only after a close or a fault.
    pub(super) fn attempt(&mut self, name: &str, work: impl FnOnce(&mut Self) -> Attempt) -> Checked<bool> {
        let result = catch_unwind(AssertUnwindSafe(|| work(self)));
        trace(|| format!("  [{}] {name}: {result:?}", thread::current().name().unwrap_or("main")));
        match result {
            Ok(Ok(())) => Ok(true),
            Ok(Err(Stop::Failed(_))) if self.session.may_fail.load(Relaxed) => Ok(false),
            Ok(Err(stop)) => Err(stop.into_violation(name)),
            Err(panic) if panic.is::<PlannedPanic>() => Ok(false),
            Err(_) => Err(Invariant::NoPanic.violated(format!("{name} has panicked"))),
        }
    }

    fn perform(&mut self, operation: Operation) -> Attempt {
        let session = self.session;
        let partition = self.random.below(self.race.settings.partitions as u64) as i32;
        match operation {
            Operation::Commit => self.commit()?,
            Operation::Rival => self.commit_as_rival()?,
            Operation::CancelRival => _ = self.abandon(session.store.producer_async(NAMES[CONTESTED])),
            Operation::BrokerCommit => {
                session.has_remote_client.store(true, Relaxed);
                self.commit_through_broker()?;
            }
            Operation::Append => self.append()?,
            Operation::Read => {
                let place = self.choose_place();
                self.read(place)?;
            }
            Operation::Get => {
                let place = Place { topic: STATE, partition };
                for counter in self.counters_in(place) {
                    self.get(counter, partition)?;
                }
            }
            Operation::KeepSnapshot => self.keep_snapshot(partition)?,
            Operation::Snapshot => self.snapshot(partition)?,
            Operation::Scan => self.scan()?,
            Operation::Position => {
                for counter in self.race.counters.iter().filter(|counter| counter.has_position) {
                    self.position(counter)?;
                }
            }
            Operation::Wait => self.start_wait()?,
            Operation::Backup => self.back_up()?,
            Operation::Compact => self.compact(partition)?,
            Operation::Sync => session.store.sync()?,
            Operation::ReleaseTable if self.random.once_in(2) => session.table()?.checkpoint()?,
            Operation::ReleaseTable => {
                // Dropped without the lock, because that writes its checkpoints.
                let _table = lock(&session.table).take();
            }
            Operation::DeleteTopic => self.delete_topic()?,
            Operation::MisplaceKeys => self.misplace_keys()?,
            Operation::UseOldHandles => self.use_old_handles()?,
            Operation::Close => {
                session.may_fail.store(true, Relaxed);
                session.store.close()?;
            }
            Operation::PanicInCallback => {
                session.expect_fault();
                session.calls_until_panic.store(1 + self.random.below(4), Relaxed);
            }
            Operation::FillDisk => self.fill_disk(),
            Operation::Crash => self.race.crash(session, self.random.draw()),
        }
        Ok(())
    }

    /// Whatever commits are in flight, the records that were readable before the call must be left with distinct keys.
    fn compact(&self, partition: i32) -> Attempt {
        let topic = &self.session.topics[STATE];
        let readable = topic.offsets(partition)?;
        topic.compact()?;

        let mut keys = BTreeSet::new();
        for record in topic.read_committed(partition, readable)? {
            let record = record?;
            let is_first = keys.insert(record.key().map(<[u8]>::to_vec));
            Invariant::Progress.require(is_first || self.session.has_remote_client.load(Relaxed), || {
                format!("compaction has left a record that offset {} supersedes", record.offset())
            })?;
        }
        Ok(())
    }

    fn fill_disk(&mut self) {
        if let Platform::Simulated(_, disk) = self.race.platform {
            self.session.expect_fault();
            let skip = self.random.below(4);
            disk.arm(Some(Fault { kind: FaultKind::DiskFull, call: None, skip, repeats: 100, seed: 0 }));
        }
    }

    pub(super) fn choose_place(&mut self) -> Place {
        let counter = self.random.pick(&self.race.counters);
        *self.random.pick(&counter.places)
    }

    /// Lets other threads get ahead, so that the next call does not meet only the start of theirs.
    pub(super) fn linger(&mut self) {
        for _ in 0..*self.random.pick(&[0, 0, 1, 1, 2, 5]) {
            hold_back();
        }
    }

    /// Polls a future a few times, and drops it unless it is ready by then.
    pub(super) fn abandon<F: Future>(&mut self, future: F) -> Option<F::Output> {
        let mut future = pin!(future);
        for _ in 0..self.random.below(4) {
            if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return Some(output);
            }
            self.linger();
        }
        None
    }
}

/// Calls `work` in a destructor, while an unrelated panic unwinds.
fn while_unwinding<T>(mut work: impl FnMut() -> T) -> T {
    struct OnDrop<F: FnMut()>(F);
    impl<F: FnMut()> Drop for OnDrop<F> {
        fn drop(&mut self) {
            self.0();
        }
    }
    let mut result = None;
    let _ = catch_unwind(AssertUnwindSafe(|| {
        let _guard = OnDrop(|| result = Some(work()));
        resume_unwind(Box::new(PlannedPanic));
    }));
    result.expect("the destructor has run")
}
