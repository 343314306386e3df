//! Runs the rounds of one seed, and checks the history of each.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use redrive::internals::vary_thresholds;
use redrive::{Durability, GroupCommit, Store, StoreError};
use redrive_tests::logs::Rng;

use super::calls::{Omission, Operation, Round, Style};
use super::checker::{History, KEYS};
use super::session::Session;
use super::unpolled::{SLOW_RUN, longest_delay};
use crate::disk::Disk;
use crate::faults::{Fault, FaultKind};
use crate::history::FileSystem;
use crate::preemption::{self, Window};
use crate::scheduler::{Rank, Scheduler, hold_back, hold_back_as, lock};
use crate::trace;

const ROUNDS: usize = 12;

/// Each operation, and its weight in the random choice.
pub(super) const OPERATIONS: [(Operation, u64); 10] = [
    (Operation::Commit, 6),
    (Operation::Transact, 8),
    (Operation::Unpolled, 3),
    (Operation::GuardedScan, 6),
    (Operation::BlindCommit, 4),
    (Operation::Snapshot, 4),
    (Operation::Compact, 1),
    (Operation::Append, 5),
    (Operation::DeleteRecords, 1),
    (Operation::Client, 2),
];

/// How often each operation has succeeded, and other events have occurred.
pub(super) type Counts = BTreeMap<String, u64>;

/// The result of each call of a round.
type Results = Vec<(Operation, Result<(), StoreError>)>;

/// Why a seed has failed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Finding {
    NoSerialOrder(String),
    FalseConflict(String),
    TornSnapshot(String),
    WrongScan(String),
    /// A future that was not polled has delayed a commit for this long.
    HeldUp(Duration),
    /// A call has failed without a fault, hung or panicked.
    Failure(String),
}

impl From<StoreError> for Finding {
    fn from(error: StoreError) -> Self {
        Self::Failure(error.to_string())
    }
}

struct Run<'a> {
    scheduler: &'a Scheduler,
    disk: Arc<Disk>,
    is_synced: bool,
    omission: Option<Omission>,
    random: Rng,
    counter: AtomicU64,
    counts: Counts,
}

pub(super) fn run(seed: u64, scheduler: &Scheduler, omission: Option<Omission>) -> Result<Counts, Finding> {
    let mut random = Rng::new(seed);
    vary_thresholds(if random.once_in(4) { 0 } else { random.draw() });
    let mut run = Run {
        scheduler,
        disk: Disk::new(seed, FileSystem::Local),
        is_synced: !random.once_in(4),
        omission,
        random,
        counter: AtomicU64::new(1),
        counts: Counts::new(),
    };

    let mut session = run.open()?;
    for _ in 0..ROUNDS {
        session = run.round(session)?;
    }

    scheduler.reseed(seed);
    check_unpolled_priority(&session.store)?;
    session.store.close()?;
    Ok(run.counts)
}

/// A future that is not polled must not keep its priority, which could delay others for four times [`SLOW_RUN`].
fn check_unpolled_priority(store: &Store) -> Result<(), Finding> {
    let delay = longest_delay(store)?;
    if delay > 2 * SLOW_RUN {
        return Err(Finding::HeldUp(delay));
    }
    Ok(())
}

impl Run<'_> {
    fn open(&self) -> Result<Session, StoreError> {
        let durability =
            if self.is_synced { Durability::Group(GroupCommit::default()) } else { Durability::PageCache };

        // A batch of commits calls this for each partition, before it makes that partition's markers visible. Those of the
        // earlier partitions are visible already. In the pause, readers can thus meet a partly visible commit, and other
        // commits queue up for the next batch.
        let appends = AtomicU64::new(0);
        let pause = move |_: &_| {
            if appends.fetch_add(1, Relaxed).is_multiple_of(3) {
                (0..4).for_each(|_| hold_back());
            }
        };

        let options = Store::options()
            .on_append(pause)
            .storage(self.disk.mount())
            .durability(durability)
            .set("transaction.state.log.num.partitions", 2)
            .set("log.index.size.max.bytes", 1024)
            .set("log.cleaner.dedupe.buffer.size", 1 << 16)
            .set("redrive.journal.file.bytes", 16384);
        Session::new(options.open("/data/store")?)
    }

    /// Returns the session for the next round, which is a new one after a fault.
    fn round(&mut self, mut session: Session) -> Result<Session, Finding> {
        let has_fault = self.random.once_in(6);
        let has_only_producers = self.random.once_in(2);
        let plan = self.plan(has_only_producers);
        trace(|| format!("{plan:?}"));

        let before = session.state()?;
        let seed = self.random.draw();
        let round = Round {
            session: &session,
            omission: self.omission,
            counter: &self.counter,
            before,
            hot_keys: [(); 2].map(|()| self.random.below(KEYS as u64) as usize),
            style: *self.random.pick(&[Style::Short, Style::Short, Style::Long, Style::Tombstones]),
            old_end: session.trimmed_end()?,
            has_only_producers,
            client: Mutex::default(),
            calls: Mutex::default(),
            torn_snapshots: Mutex::default(),
            wrong_scans: Mutex::default(),
        };

        // A store that does not sync promises nothing after a power loss.
        let crash = if self.is_synced { FaultKind::PowerLoss } else { FaultKind::Kill };
        if has_fault {
            let kind = *self.random.pick(&[crash, crash, FaultKind::Kill, FaultKind::ShortWrite]);
            self.disk.arm(Some(Fault { kind, call: None, skip: self.random.below(40), repeats: 0, seed }));
        }

        self.scheduler.reseed(seed);
        let results = run_threads(&round, &plan, seed);

        let calls = std::mem::take(&mut *lock(&round.calls));
        if let Some(records) = lock(&round.torn_snapshots).pop() {
            return Err(Finding::TornSnapshot(records));
        }
        if let Some(mismatch) = lock(&round.wrong_scans).pop() {
            return Err(Finding::WrongScan(mismatch));
        }
        self.count_results(results, has_fault)?;

        if has_fault {
            self.disk.crash(crash, seed);
            let _ = session.store.close();
            self.disk.arm(None);
            session = self.open()?;
        }

        // A client's open transaction hides later writes to its partitions, so a call may miss one that has returned.
        let is_strict = !plan.iter().flatten().any(|operation| *operation == Operation::Client);
        let history = History { before, calls, after: session.state()?, is_strict };
        if !history.is_serializable() {
            return Err(Finding::NoSerialOrder(format!("{history:?}")));
        }
        if let Some(call) = history.false_conflict() {
            return Err(Finding::FalseConflict(format!("{call:?} in {history:?}")));
        }
        Ok(session)
    }

    /// Any call may have a conflict, but only a fault excuses another error.
    fn count_results(&mut self, results: Results, has_fault: bool) -> Result<(), Finding> {
        for (operation, result) in results {
            match result {
                Ok(()) => self.count(format!("{operation:?}")),
                Err(error) if error.is_conflict() => self.count(format!("{operation:?} conflict")),
                Err(_) if has_fault => self.count("interrupted".to_owned()),
                Err(error) => return Err(Finding::Failure(format!("{operation:?}: {error}"))),
            }
        }
        Ok(())
    }

    /// The operations of each thread.
    fn plan(&mut self, has_only_producers: bool) -> Vec<Vec<Operation>> {
        let mut choices = OPERATIONS.to_vec();
        if has_only_producers {
            choices.retain(|(operation, _)| !operation.is_other_writer());
        }

        let random = &mut self.random;
        let thread_count = 3 + random.below(4);
        let operations = |_| Vec::from_iter((0..1 + random.below(3)).map(|_| random.pick_weighted(&choices)));
        (0..thread_count).map(operations).collect()
    }

    fn count(&mut self, name: String) {
        *self.counts.entry(name).or_default() += 1;
    }
}

fn run_threads(round: &Round, plan: &[Vec<Operation>], seed: u64) -> Results {
    let mut random = Rng::new(seed);
    // With a window, the first thread starts alone and stops in the middle of a call. The others, the latecomers, then
    // run as far as they can, so that whole calls fall between two of its steps.
    let window = *random.pick(&[None, None, None, Some(Window::Early), Some(Window::NewSite)]);
    if let Some(window) = window {
        preemption::overtake(window, &mut random);
    }

    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (number, operations) in plan.iter().enumerate() {
            let mut random = Rng::new(random.draw());
            let run = move || {
                if number > 0 && window.is_some() {
                    hold_back_as(Rank::Latecomer);
                }
                Vec::from_iter(
                    operations.iter().map(|operation| (*operation, round.run(*operation, &mut random))),
                )
            };
            let builder = thread::Builder::new().name(format!("{number} {operations:?}"));
            threads.push(builder.spawn_scoped(scope, run).expect("a thread"));
        }
        threads
            .into_iter()
            .flat_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}
