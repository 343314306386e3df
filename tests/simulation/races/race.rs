//! Runs the rounds of one seed, and reopens the store after each round that has closed it or met a fault.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread;

use redrive::internals::vary_thresholds;
use redrive::{Durability, Store};
use redrive_tests::logs::Rng;

use super::client::Client;
use super::counter::{Counter, NAMES};
use super::handles::KeptSnapshot;
use super::plan::{self, Operation, Round, Settings};
use super::reads::Waiter;
use super::session::{Attempt, Session};
use crate::disk::Disk;
use crate::faults::FaultKind;
use crate::rules::{Checked, Invariant};
use crate::scheduler::{Rank, Scheduler, hold_back_as, lock};
use crate::{preemption, trace};

/// How often each operation has succeeded.
pub(super) type Successes = BTreeMap<Operation, u64>;

#[derive(Clone, Copy)]
pub(super) enum Platform<'a> {
    Simulated(&'a Scheduler, &'a Arc<Disk>),
    /// With an empty directory.
    Real(&'a Path),
}

/// The state that outlives a store.
pub(super) struct Race<'a> {
    pub(super) platform: Platform<'a>,
    pub(super) settings: Settings,
    pub(super) counters: [Counter; NAMES.len()],
    /// The store before the last restart, whose handles must refuse every call.
    pub(super) closed_session: Option<Session>,
    pub(super) snapshot: Mutex<Option<KeptSnapshot>>,
    pub(super) waiters: Mutex<Vec<Waiter>>,
    pub(super) backups: Mutex<Vec<Backup>>,
    successes: Successes,
}

pub(super) struct Backup {
    pub(super) directory: PathBuf,
    /// The counts that each counter has had during the call.
    pub(super) counts: Vec<RangeInclusive<u64>>,
}

pub(super) fn run(seed: u64, platform: Platform<'_>) -> Checked<Successes> {
    let (settings, rounds) = plan::generate(seed);
    trace(|| format!("{settings:?}"));
    vary_thresholds(settings.threshold_seed);
    let mut race = Race {
        platform,
        counters: std::array::from_fn(|number| Counter::new(number, settings.partitions)),
        settings,
        closed_session: None,
        snapshot: Mutex::default(),
        waiters: Mutex::default(),
        backups: Mutex::default(),
        successes: Successes::new(),
    };
    race.run(&rounds).map_err(|stop| stop.into_violation("the race"))?;
    Ok(race.successes)
}

impl Race<'_> {
    fn run(&mut self, rounds: &[Round]) -> Attempt {
        let mut session = self.open(&self.path("store"))?;
        for round in rounds {
            trace(|| format!("{round:?}"));
            match self.platform {
                Platform::Simulated(scheduler, _) => scheduler.reseed(round.seed),
                Platform::Real(_) => preemption::reseed(round.seed),
            }
            let succeeded = match self.platform {
                Platform::Simulated(scheduler, _) if !round.has_timeouts => {
                    scheduler.without_timeouts(|| self.run_round(&session, round))
                }
                _ => self.run_round(&session, round),
            };

            // After a violation the store is closed, because a waiter would keep its threads running.
            let succeeded = succeeded.inspect_err(|_| drop(session.store.close()))?;
            for operation in succeeded {
                *self.successes.entry(operation).or_default() += 1;
            }
            if session.may_fail.load(Relaxed) {
                session = self.reopen(session)?;
            }
        }

        session.store.close()?;
        for backup in lock(&self.backups).iter() {
            self.check_backup(backup).map_err(|stop| stop.into_violation("a backup"))?;
        }
        Ok(())
    }

    /// Returns the operations that have succeeded.
    fn run_round(&self, session: &Session, round: &Round) -> Checked<Vec<Operation>> {
        let mut random = Rng::new(round.seed);
        if let Some(window) = round.window {
            preemption::overtake(window, &mut Rng::new(!round.seed));
        }

        let mut new_client = || Client { race: self, session, random: Rng::new(random.draw()) };
        let results = thread::scope(|scope| {
            let mut threads = Vec::new();
            for (number, operations) in round.clients.iter().enumerate() {
                let mut client = new_client();
                let builder = thread::Builder::new().name(format!("{number} {operations:?}"));
                let run = move || {
                    if number > 0 && round.window.is_some() {
                        hold_back_as(Rank::Latecomer);
                    }
                    client.run(operations)
                };
                threads.push(builder.spawn_scoped(scope, run).expect("a thread"));
            }
            Vec::from_iter(
                threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))),
            )
        });

        let mut succeeded = results.into_iter().collect::<Checked<Vec<_>>>()?.concat();
        if session.has_faulted.load(Relaxed) {
            // A store that still acknowledges a commit must also show it.
            succeeded.extend(new_client().run(&[Operation::Commit, Operation::Get])?);
        }
        new_client().end_waits()?;
        Ok(succeeded)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        match self.platform {
            Platform::Simulated(..) => Path::new("/data").join(name),
            Platform::Real(directory) => directory.join(name),
        }
    }

    /// Cuts the power of a simulated disk, or kills the process if the store is not meant to survive that. On the real
    /// kernel, the store is only closed after the round.
    pub(super) fn crash(&self, session: &Session, seed: u64) {
        if let Platform::Simulated(_, disk) = self.platform {
            session.expect_fault();
            let is_synced = self.settings.durability != Durability::PageCache;
            disk.crash(if is_synced { FaultKind::PowerLoss } else { FaultKind::Kill }, seed);
        } else {
            session.may_fail.store(true, Relaxed);
        }
    }

    fn open(&self, directory: &Path) -> Attempt<Session> {
        let (options, process) = match self.platform {
            Platform::Simulated(_, disk) => (Store::options().storage(disk.mount()), disk.process()),
            Platform::Real(_) => (Store::options(), 0),
        };
        Session::open(options, directory, &self.settings, process)
    }

    /// Restarts the store. Each counter must have kept its durable increments, and may have those with unknown outcomes.
    fn reopen(&mut self, old: Session) -> Attempt<Session> {
        let closed = old.store.close();
        trace(|| format!("close: {closed:?}"));
        if !old.has_faulted.load(Relaxed) {
            closed?;
        }
        self.closed_session = Some(old);
        if let Platform::Simulated(_, disk) = self.platform {
            disk.arm(None);
        }

        let session = self.open(&self.path("store"))?;
        for counter in &self.counters {
            let count = session.recovered_count(counter)?;
            let allowed = counter.durable.get()..=counter.possible.get();
            Invariant::Durability.require(allowed.contains(&count), || {
                format!("{} is at {count} after a restart, outside {allowed:?}", counter.name())
            })?;
            counter.acknowledge(count);
        }

        Client { race: self, session: &session, random: Rng::new(0) }.run(&[Operation::UseOldHandles])?;
        Ok(session)
    }

    fn check_backup(&self, backup: &Backup) -> Attempt {
        let copy = self.open(&backup.directory)?;
        for (counter, allowed) in self.counters.iter().zip(&backup.counts) {
            let count = copy.recovered_count(counter)?;
            Invariant::Backup.require(allowed.contains(&count), || {
                format!("{} is at {count}, outside {allowed:?}", counter.name())
            })?;
        }
        Ok(copy.store.close()?)
    }
}
