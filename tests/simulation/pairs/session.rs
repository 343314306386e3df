//! The state that the threads of one schedule share. No lock of it is held during a call that can pause, except that of
//! the subject, which only a close waits for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::thread;

use redrive::internals::{Crash, crashed_copy};
use redrive::testing::CrashStorage;
use redrive::{Error, ProducerIdAndEpoch, StoreError};
use redrive_tests::logs::Rng;

use super::checks::check_logs;
use super::ledger::{Ledger, PARTITIONS, Removal, Survives, Write};
use super::operations::{ALL_OFFSETS, Step};
use super::settings::{Feature, Owner, Setting};
use super::subject::{Handle, Subject, name_of};
use crate::disk::Disk;
use crate::faults::{Call, Fault, FaultKind};
use crate::rules::{Checked, Invariant, Violation};
use crate::scheduler::lock;
use crate::trace;

const HANDLES_MAX: usize = 100;

/// The disk and the ledger at one point of a schedule.
pub(super) struct Moment {
    pub(super) storage: CrashStorage,
    pub(super) ledger: Ledger,
    pub(super) description: String,
    pub(super) scrutiny: Scrutiny,
}

/// Which crash states of a moment are checked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scrutiny {
    /// A few, if the sample has the moment at all.
    Sampled,
    /// A power loss that keeps nothing unsynced.
    PowerCut,
    /// All, because the moment is between a failed sync and the next good one.
    Thorough,
}

pub(super) struct Session {
    pub(super) setting: &'static Setting,
    pub(super) disk: Arc<Disk>,
    subject: RwLock<Option<Subject>>,
    handles: Mutex<Handles>,
    ledger: Mutex<Ledger>,
    /// In a store without replicas, the identities that its coordinator has given to the ledger's producers.
    pub(super) producers: Mutex<BTreeMap<i64, ProducerIdAndEpoch>>,
    /// Whether a storage call has failed. From then on any call may fail, but none may return wrong data.
    pub(super) has_fault: AtomicBool,
    /// Whether a log may have been closed or deleted. Its files may then be gone, or belong to another log.
    pub(super) has_closed: AtomicBool,
    /// Whether a completed ticket may stand only for the page cache.
    pub(super) may_skip_syncs: AtomicBool,
    /// Whether the directory is being opened again.
    pub(super) is_opening: AtomicBool,
    pub(super) steps_ended: AtomicUsize,
    violation: Mutex<Option<Violation>>,
    /// `None` until the moments are wanted.
    moments: Mutex<Option<Moments>>,
}

/// The moments so far.
pub(super) struct Moments {
    /// A uniform sample of those with [`Scrutiny::Sampled`].
    kept: Vec<Moment>,
    kept_max: usize,
    passed: u64,
    /// All others.
    required: Vec<Moment>,
    /// The disk's changes, the ledger's demands and the scrutiny at the last moment.
    last_state: Option<(usize, [u64; 2], Scrutiny)>,
    random: Rng,
}

impl Moments {
    pub(super) fn new(kept_max: usize, seed: u64) -> Self {
        let random = Rng::new(seed);
        Self { kept: Vec::new(), kept_max, passed: 0, required: Vec::new(), last_state: None, random }
    }

    /// Decides whether the sample takes the next moment, and if so makes space for it.
    fn admit_to_sample(&mut self) -> bool {
        self.passed += 1;
        if self.kept.len() < self.kept_max {
            return true;
        }
        let replaced = self.random.below(self.passed) as usize;
        let is_admitted = replaced < self.kept_max;
        if is_admitted {
            self.kept.swap_remove(replaced);
        }
        is_admitted
    }
}

#[derive(Default)]
struct Handles {
    /// By number.
    all: Vec<Handle>,
    /// The number of the latest handle of each partition. Its log may have been closed or deleted since.
    current: [Option<usize>; PARTITIONS],
}

/// Whether another operation can cause this error on a healthy disk.
fn is_refusal(error: &StoreError) -> bool {
    match error {
        // A direct call on a store's log has met the store's close.
        _ if error.to_string().contains("cannot write to the journal: it is closed") => true,
        StoreError::Storage(error) => {
            matches!(**error, Error::Closed { .. } | Error::OffsetOutOfRange { .. })
        }
        StoreError::Closed
        | StoreError::Locked(_)
        | StoreError::UnknownPartition(_)
        | StoreError::InvalidName { .. }
        | StoreError::NotLeader(_)
        | StoreError::NotFollower(_)
        | StoreError::Rejected(_)
        | StoreError::Coordinator(_)
        | StoreError::InvalidConfig(_) => true,
        _ => false,
    }
}

impl Session {
    /// A session whose directory is not open yet.
    pub(super) fn new(setting: &'static Setting, storage: CrashStorage, mut ledger: Ledger) -> Arc<Self> {
        // Only the manual mode has no cleaner.
        ledger.may_be_compacted |= setting.owner != Owner::Manual;
        // This session numbers its handles from 0 again.
        ledger.writes.iter_mut().for_each(|write| write.handle += HANDLES_MAX);
        Arc::new(Self {
            setting,
            disk: Disk::with_content(storage, setting.file_system()),
            subject: RwLock::default(),
            handles: Mutex::default(),
            ledger: Mutex::new(ledger),
            producers: Mutex::default(),
            has_fault: AtomicBool::new(false),
            has_closed: AtomicBool::new(false),
            may_skip_syncs: AtomicBool::new(!setting.durability.is_synced()),
            is_opening: AtomicBool::new(false),
            steps_ended: AtomicUsize::new(0),
            violation: Mutex::default(),
            moments: Mutex::default(),
        })
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        lock(&self.ledger)
    }

    /// Runs the steps, and returns the first error. One that needs a fault is a violation if there was none.
    pub(super) fn run(self: &Arc<Self>, steps: &[Step]) -> Result<(), StoreError> {
        let mut partition = 0;
        let mut outcome = Ok(());
        for step in steps {
            if let Step::On(next) = step {
                partition = *next;
                continue;
            }
            let result = self.run_step(*step, partition);
            self.steps_ended.fetch_add(1, Relaxed);
            trace(|| {
                format!(
                    "  [{}] {step:?} on {partition}: {result:?}",
                    thread::current().name().unwrap_or("main")
                )
            });
            if let Err(error) = &result {
                let is_cancelled =
                    matches!(error, StoreError::Storage(error) if matches!(**error, Error::Cancelled));
                let is_read = matches!(step, Step::Read | Step::CheckIndexes);
                let uses_old_log = (is_read || is_cancelled) && self.has_closed.load(Relaxed);
                let is_excused = is_refusal(error) || uses_old_log || self.has_fault.load(Relaxed);
                let detail = || format!("a call fails without a fault: {step:?}: {error}");
                self.report(Invariant::Availability.require(is_excused, detail));
            }
            self.keep_moment(|| format!("after {step:?}"));
            outcome = outcome.and(result);
        }
        outcome
    }

    /// Makes the next storage call of this kind fail.
    pub(super) fn fail_next(&self, error: FaultKind, call: Call) {
        self.has_fault.store(true, Relaxed);
        self.ledger().was_full |= error == FaultKind::DiskFull;
        // A second fault is chosen by its number, and so may strike a sync with `Io`, which has the same effect.
        self.ledger().has_failed_sync |=
            error == FaultKind::FailedSync || (error, call) == (FaultKind::Io, Call::Sync);
        self.disk.arm(Some(Fault::next(error, call)));
    }

    /// Keeps the first violation for [`verdict`](Self::verdict).
    pub(super) fn report(&self, checked: Checked) {
        if let Err(violation) = checked {
            lock(&self.violation).get_or_insert(violation);
        }
    }

    pub(super) fn verdict(&self) -> Checked {
        lock(&self.violation).take().map_or(Ok(()), Err)
    }

    /// A deletion in place is not atomic. If that of a bare log is interrupted, the next open may refuse its remains.
    pub(super) fn refuses_half_deleted(&self, error: &StoreError) -> bool {
        let deletes_in_place = self.setting.has(Feature::Overlay) && !self.setting.is_store();
        let is_refused = |partition| {
            let refusal = format!("{} is incomplete", name_of(partition));
            self.ledger().unfinished_deletions[partition] > 0 && error.to_string().contains(&refusal)
        };
        deletes_in_place && (0..PARTITIONS).any(is_refused)
    }

    /// Kills the process, which stops the subject's threads.
    pub(super) fn end(&self) {
        self.disk.crash(FaultKind::Kill, 0);
        drop(self.replace_subject(None));
        // Dropping a poisoned log syncs its files, and each storage call may take this lock.
        let handles = std::mem::take(&mut *lock(&self.handles));
        drop(handles);
    }

    // ---- the subject and its handles ----

    pub(super) fn with_subject<T>(
        &self,
        call: impl FnOnce(&Subject) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let subject = self.subject.read().unwrap_or_else(PoisonError::into_inner);
        subject.as_ref().map_or(Err(StoreError::Closed), call)
    }

    /// Like [`with_subject`](Self::with_subject), for a callback, whose thread may have the lock that a close waits for.
    pub(super) fn try_with_subject(&self, call: impl FnOnce(&Subject)) {
        if let Ok(Some(subject)) = self.subject.try_read().as_deref() {
            call(subject);
        }
    }

    pub(super) fn replace_subject(&self, new: Option<Subject>) -> Option<Subject> {
        std::mem::replace(&mut self.subject.write().unwrap_or_else(PoisonError::into_inner), new)
    }

    /// Asks the subject for the handles of both partitions, and gives each new bare log the setting.
    pub(super) fn refresh_handles(&self) -> Result<(), StoreError> {
        for partition in 0..PARTITIONS {
            let Some(handle) = self.with_subject(|subject| Ok(subject.handle(partition)))? else { continue };
            let mut handles = lock(&self.handles);
            let known = handles.all.iter().position(|known| Arc::ptr_eq(&known.log, &handle.log));
            handles.current[partition] = known.or(Some(handles.all.len()));
            if known.is_some() {
                continue;
            }
            handles.all.push(handle.clone());
            drop(handles);

            if handle.in_store.is_none() {
                if self.setting.has(Feature::ManyProducers) {
                    handle.log.keep_active_producers(0);
                }
                handle.log.set_write_coalescing(self.setting.has(Feature::Coalesces));
            }
        }
        Ok(())
    }

    /// The latest handle of a partition, and its number.
    pub(super) fn handle(&self, partition: usize) -> Result<(usize, Handle), StoreError> {
        let handles = lock(&self.handles);
        let number = handles.current[partition].ok_or(StoreError::Closed)?;
        Ok((number, handles.all[number].clone()))
    }

    /// The handles that have been replaced.
    pub(super) fn old_handles(&self) -> Vec<Handle> {
        let handles = lock(&self.handles);
        let old = (0..handles.all.len()).filter(|number| !handles.current.contains(&Some(*number)));
        old.map(|number| handles.all[number].clone()).collect()
    }

    /// Publishes all records, and checks the open logs with [`check_logs`].
    pub(super) fn check(
        &self,
        is_needed: &dyn Fn(&Write) -> bool,
        are_commits_whole: bool,
    ) -> Checked<BTreeSet<usize>> {
        let handles = self.with_subject(|subject| Ok([0, 1].map(|partition| subject.handle(partition))));
        let handles = handles.expect("an open directory");
        for (partition, handle) in handles.iter().enumerate() {
            let Some(handle) = handle else { continue };
            let published = self.publish(partition, handle, ALL_OFFSETS);
            published.map_err(|error| Invariant::Availability.violated(format!("a log fails: {error}")))?;
        }
        let logs = handles.each_ref().map(|handle| handle.as_ref().map(|handle| &*handle.log));
        let ledger = self.ledger().clone();
        check_logs(logs, &ledger, is_needed, are_commits_whole)
    }

    // ---- moments ----

    pub(super) fn start_keeping(&self, moments: Moments) {
        *lock(&self.moments) = Some(moments);
    }

    pub(super) fn take_moments(&self) -> Vec<Moment> {
        lock(&self.moments)
            .take()
            .into_iter()
            .flat_map(|moments| [moments.required, moments.kept])
            .flatten()
            .collect()
    }

    pub(super) fn keep_moment(&self, describe: impl FnOnce() -> String) {
        let scrutiny = if self.disk.awaits_good_sync() { Scrutiny::Thorough } else { Scrutiny::Sampled };
        self.keep_moment_for(scrutiny, describe);
    }

    /// Copies the disk and the ledger, unless they are unchanged or the sample leaves them out.
    pub(super) fn keep_moment_for(&self, scrutiny: Scrutiny, describe: impl FnOnce() -> String) {
        let mut ledger = self.ledger();
        self.promise_durable_offsets(&mut ledger);
        let Some(moments) = &mut *lock(&self.moments) else { return };

        let demands = [Survives::Kill, Survives::PowerLoss].map(|crash| ledger.demands(crash));
        let state = Some((self.disk.changes(), demands, scrutiny));
        if std::mem::replace(&mut moments.last_state, state) == state {
            return;
        }
        let is_sampled = scrutiny == Scrutiny::Sampled;
        if is_sampled && !moments.admit_to_sample() {
            return;
        }

        let description =
            format!("moment {}, {}", moments.passed as usize + moments.required.len(), describe());
        trace(|| format!("      {description}"));
        let storage = crashed_copy(&self.disk.storage, Crash::Kill);
        let list = if is_sampled { &mut moments.kept } else { &mut moments.required };
        list.push(Moment { storage, ledger: ledger.clone(), description, scrutiny });
    }

    /// A log promises to keep the records below its durable offset.
    fn promise_durable_offsets(&self, ledger: &mut Ledger) {
        let survives = if self.setting.has_unsynced_journal() { Survives::Kill } else { Survives::PowerLoss };
        let durable =
            Vec::from_iter(lock(&self.handles).all.iter().map(|handle| handle.log.durable_offset().0));
        for write in ledger.writes.iter_mut().filter(|write| write.removal == Removal::None) {
            let end = durable.get(write.handle).copied();
            if write.last_offset().is_some_and(|last| Some(last) < end) {
                write.promise(survives);
            }
        }
    }
}
