//! Opens the crash states of a moment, and checks them against its ledger.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;

use redrive::internals::{Crash, content_hash, crashed_copy, unsynced_names, vary_thresholds};
use redrive::io::Storage;
use redrive::testing::CrashStorage;
use redrive_tests::logs::Rng;

use super::checks::check_places;
use super::ledger::{Ledger, PARTITIONS, Survives};
use super::operations::Step::{Checkpoint, Flush, On, Open};
use super::ownership;
use super::session::{Moment, Scrutiny, Session};
use super::settings::Setting;
use super::subject::{DIRECTORY, Subject, name_of, store_options};
use crate::power_losses::is_refusal_of_loss;
use crate::rules::{Checked, Invariant, Violation};
use crate::scheduler::simulate;
use crate::trace;

/// The crash states of one setting that have passed.
#[derive(Default)]
pub(super) struct CheckedStates(HashSet<u64>);

impl CheckedStates {
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Checks the states of a moment that no earlier one has had. Of a sampled moment, it checks up to `states_max`.
    pub(super) fn check(
        &mut self,
        setting: &'static Setting,
        moment: &Moment,
        states_max: usize,
        random: &mut Rng,
    ) -> Checked {
        let Moment { storage, ledger, description, scrutiny } = moment;
        let checked_before = self.count();

        // A transaction index has no checksum, so only the recorded abort counts show that one is gone.
        if storage.content(Path::new(DIRECTORY).join(".kafka_cleanshutdown")).is_some() {
            let context = || format!("the loss of the transaction indexes at {description}");
            self.check_state(
                setting,
                without_transaction_indexes(storage),
                ledger,
                Survives::Kill,
                &context,
            )?;
        }

        let in_part = Crash::Random(content_hash(storage));
        let mut crashes =
            vec![Crash::LosesAll, Crash::KeepsNames, Crash::KeepsData, Crash::KeepsAll, in_part, Crash::Kill];
        match scrutiny {
            Scrutiny::Sampled => {
                let first = random.below(crashes.len() as u64);
                crashes.rotate_left(first as usize);
            }
            Scrutiny::PowerCut => crashes = vec![Crash::LosesAll],
            Scrutiny::Thorough => crashes.extend((1..unsynced_names(storage)).map(Crash::LosesOldestNames)),
        }
        for crash in crashes {
            if *scrutiny == Scrutiny::Sampled && self.count() - checked_before >= states_max {
                break;
            }
            let kind = if crash == Crash::Kill { Survives::Kill } else { Survives::PowerLoss };
            let context = || format!("{crash:?} at {description}");
            self.check_state(setting, crashed_copy(storage, crash), ledger, kind, &context)?;
        }
        Ok(())
    }

    fn check_state(
        &mut self,
        setting: &'static Setting,
        storage: CrashStorage,
        ledger: &Ledger,
        crash: Survives,
        context: &dyn Fn() -> String,
    ) -> Checked {
        let key = content_hash(&storage) ^ ledger.demands(crash) ^ u64::from(is_flushed_again(ledger, crash));
        if self.0.contains(&key) {
            return Ok(());
        }

        trace(|| format!("after {}", context()));
        let session = Session::new(setting, storage, ledger.clone());
        let (result, _) = simulate(0, move |_| {
            vary_thresholds(setting.thresholds());
            let next = open_and_check(&session, crash);
            session.end();
            next
        });
        let next = result.unwrap_or_else(|failure| Err(failure.into())).map_err(|violation| Violation {
            detail: format!("after a crash, {} [{}]", violation.detail, context()),
            ..violation
        })?;

        if let Some((storage, ledger)) = next {
            let context = || format!("{}, a restart and a power loss", context());
            self.check_state(setting, storage, &ledger, Survives::PowerLoss, &context)?;
        }
        self.0.insert(key);
        Ok(())
    }
}

fn without_transaction_indexes(storage: &CrashStorage) -> CrashStorage {
    let copy = crashed_copy(storage, Crash::Kill);
    for partition in 0..PARTITIONS {
        let directory = Path::new(DIRECTORY).join(name_of(partition).to_string());
        for entry in copy.list(&directory).unwrap_or_default() {
            if entry.name.as_encoded_bytes().ends_with(b".txnindex") {
                copy.remove_file(&directory.join(entry.name)).expect("a disk without faults");
            }
        }
    }
    copy
}

/// Whether the next process must make durable all that it finds. No program can do so after a kill between a failed sync
/// and its record of that failure.
fn is_flushed_again(ledger: &Ledger, crash: Survives) -> bool {
    crash == Survives::Kill && !ledger.has_failed_sync
}

/// Opens a directory after a crash of this kind, and checks it.
///
/// After a kill, the new process may have read records that are only in the page cache. So it flushes them, and this
/// returns the state after a power loss at that point.
fn open_and_check(session: &Arc<Session>, crash: Survives) -> Checked<Option<(CrashStorage, Ledger)>> {
    let setting = session.setting;
    let ledger = session.ledger().clone();
    let refused = |error| Invariant::Availability.violated(format!("the open fails: {error}"));

    ownership::check(&session.disk.storage, setting, ledger.ownership)?;

    let may_lose_commits = setting.has_unsynced_journal() && crash == Survives::PowerLoss;
    match session.run(&[Open]) {
        Ok(()) => {}
        Err(error) if session.refuses_half_deleted(&error) => return Ok(None),
        Err(error) if may_lose_commits && is_refusal_of_loss(&error) => {
            let store = store_options(setting, session.disk.mount()).accept_data_loss().open(DIRECTORY);
            session.replace_subject(Some(Subject::Store(store.map_err(refused)?)));
        }
        Err(error) => return Err(refused(error)),
    }
    for partition in 0..PARTITIONS {
        if let Ok((_, handle)) = session.handle(partition) {
            check_places(partition, &handle.log, &ledger)?;
        }
    }
    let present = session.check(&|write| write.survives >= crash, !may_lose_commits)?;

    if !is_flushed_again(&ledger, crash) {
        return Ok(None);
    }
    for partition in (0..PARTITIONS).filter(|partition| session.handle(*partition).is_ok()) {
        session.run(&[On(partition), Flush]).map_err(refused)?;
    }
    session.run(&[Checkpoint]).map_err(refused)?;

    // The check has set the high watermarks, which the session's ledger knows.
    let mut ledger = ledger;
    for (write, now) in ledger.writes.iter_mut().zip(&session.ledger().writes) {
        write.place = now.place;
    }
    present.into_iter().for_each(|serial| ledger.writes[serial].promise(Survives::PowerLoss));
    Ok(Some((crashed_copy(&session.disk.storage, Crash::LosesAll), ledger)))
}
