//! Deliberate bugs, which prove that each check can fail. They are in the disk and in the history, so the engine needs no
//! hooks.

use std::path::Path;

use redrive::internals::Sabotage;
use redrive::io::Storage;
use redrive::producer_state::ProducerSnapshot;
use redrive_tests::models::partition::Invariant;

use super::settings::{DIRECTORY, Settings};
use crate::disk::Disk;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    Disk(Sabotage),
    /// Appends count as guaranteed at once.
    PromisesEarly,
    /// The durable offset is the log end offset.
    ReportsDurableEarly,
    /// A checkpoint file is damaged before an open.
    DamagedCheckpoint,
    /// A clean shutdown does not write its marker.
    NoCleanShutdown,
    /// A producer snapshot has a wrong epoch.
    WrongSnapshot,
    /// Readers see unsynced batches in a synced mode.
    ShowsUnsynced,
    /// A failed log is reported as accepting appends.
    PoisonedLogAppends,
    /// A byte of an index changes.
    WrongIndex,
    /// A sync also appends a record.
    SyncAppends,
    /// Every open transaction counts as one that compaction has ended.
    ReopensTransactions,
}

/// The suite of real kills has the bugs for `Unchanged`, `InPlace` and `NoGap`.
pub(super) const PLANTED: [(Bug, Invariant); 16] = [
    (Bug::Disk(Sabotage::NoSync), Invariant::Kept),
    (Bug::Disk(Sabotage::NoDirectorySync), Invariant::Kept),
    (Bug::Disk(Sabotage::Rot(".log")), Invariant::Kept),
    (Bug::Disk(Sabotage::Forget("redrive-sync-failed")), Invariant::Kept),
    (Bug::Disk(Sabotage::KeepsOldBytes(".log")), Invariant::NothingElse),
    (Bug::Disk(Sabotage::KeepsOldBytes(".log")), Invariant::FailedIsAbsent),
    (Bug::PromisesEarly, Invariant::Kept),
    (Bug::DamagedCheckpoint, Invariant::Opens),
    (Bug::NoCleanShutdown, Invariant::Idempotent),
    (Bug::WrongSnapshot, Invariant::Producers),
    (Bug::ShowsUnsynced, Invariant::Seen),
    (Bug::ReportsDurableEarly, Invariant::Durable),
    (Bug::PoisonedLogAppends, Invariant::Poisoned),
    (Bug::WrongIndex, Invariant::Verified),
    (Bug::SyncAppends, Invariant::Answers),
    (Bug::ReopensTransactions, Invariant::StaysEnded),
];

/// Plants the bugs that change a directory after a crash.
pub(super) fn damage_crashed(settings: &Settings, disk: &Disk) {
    match settings.bug {
        Some(Bug::DamagedCheckpoint) => change_files(disk, "recovery-point-offset-checkpoint", |bytes| {
            // The file announces seven entries and has none.
            *bytes = b"0\n7\n".to_vec();
        }),
        Some(Bug::WrongSnapshot) => change_files(disk, ".snapshot", |bytes| {
            if let Ok(mut snapshot) = ProducerSnapshot::parse(bytes)
                && let Some(entry) = snapshot.entries.first_mut()
            {
                entry.producer_epoch += 1;
                *bytes = snapshot.encode().expect("a snapshot");
            }
        }),
        _ => {}
    }
}

/// Plants the bugs that change a directory after a close.
pub(super) fn damage_closed(settings: &Settings, disk: &Disk) {
    match settings.bug {
        Some(Bug::NoCleanShutdown) => {
            disk.storage.remove_file(&Path::new(DIRECTORY).join(".kafka_cleanshutdown")).expect("a marker");
        }
        Some(Bug::WrongIndex) => change_files(disk, ".index", |bytes| {
            if let Some(byte) = bytes.get_mut(7) {
                *byte ^= 1;
            }
        }),
        _ => {}
    }
}

/// Changes every file whose name has this suffix.
fn change_files(disk: &Disk, suffix: &str, change: impl Fn(&mut Vec<u8>)) {
    for (path, _) in disk.walk(Path::new(DIRECTORY)) {
        if path.to_string_lossy().ends_with(suffix) {
            let mut bytes = disk.storage.content(&path).expect("a file");
            change(&mut bytes);
            disk.storage.remove_file(&path).expect("a file");
            let file = disk.storage.create_file(&path).expect("a new file");
            file.write_at(0, &bytes).expect("a disk without faults");
        }
    }
}
