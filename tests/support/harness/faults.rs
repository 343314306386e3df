//! A fault sweep: runs a test once for each storage operation of a call, with a fault at that operation.
//!
//! A test that panics prints its case. `REDRIVE_FAULT=N` runs only the cases at operation `N`.

use std::path::Path;
use std::thread;

use redrive::io::Storage;
use redrive::testing::{CrashFault, CrashStorage};

use crate::scale::setting;

/// The event that follows a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    PowerLoss,
    /// The process dies, and the page cache survives.
    Kill,
    /// The same process opens the files again.
    Reopen,
    /// The process keeps using whatever the fault has not poisoned.
    Continue,
}

/// A fault, and the event that follows it.
pub type Failure = (CrashFault, Ending);

pub const POWER_LOSS: Failure = (CrashFault::Stop, Ending::PowerLoss);
pub const KILL: Failure = (CrashFault::Stop, Ending::Kill);
pub const IO_ERROR: Failure = (CrashFault::Io, Ending::Reopen);
pub const FULL_DISK: Failure = (CrashFault::DiskFull, Ending::Reopen);

const FAILURES: [Failure; 14] = [
    POWER_LOSS,
    KILL,
    (CrashFault::Io, Ending::PowerLoss),
    (CrashFault::Io, Ending::Kill),
    IO_ERROR,
    (CrashFault::Io, Ending::Continue),
    (CrashFault::ShortWrite, Ending::Kill),
    FULL_DISK,
    (CrashFault::IoFromHere, Ending::PowerLoss),
    (CrashFault::ReadOnly, Ending::PowerLoss),
    (CrashFault::ShortWrite, Ending::Reopen),
    (CrashFault::ShortWrite, Ending::Continue),
    (CrashFault::IoFromHere, Ending::Kill),
    (CrashFault::ReadOnly, Ending::Kill),
];

/// Returns a simulated disk that has only one directory, durably, and that has counted no operation yet.
pub fn disk_with(directory: &str, seed: u64) -> CrashStorage {
    let storage = CrashStorage::new(seed);
    storage.create_dir(Path::new(directory)).expect("a directory");
    storage.sync_directory(Path::new("/")).expect("synced");
    // A kill restarts the count of operations.
    storage.kill();
    storage
}

/// The failures of a sweep, and the share of the operations at which each one strikes.
#[derive(Clone, Debug)]
pub struct Sweep {
    failures: Vec<Failure>,
    stride: usize,
    rotation: usize,
    seeds: u64,
}

impl Sweep {
    /// A sweep of the given failures, each at every operation.
    pub fn of(failures: &[Failure]) -> Self {
        Self { failures: failures.to_vec(), stride: 1, rotation: 0, seeds: 1 }
    }

    /// A sweep of every kind of fault, with each ending that can follow it.
    pub fn of_all_failures() -> Self {
        Self::of(&FAILURES)
    }

    /// Leaves out the failures that the code under test cannot meet, or does not promise to survive.
    #[must_use]
    pub fn except(mut self, is_excluded: impl Fn(CrashFault, Ending) -> bool) -> Self {
        self.failures.retain(|&(fault, ending)| !is_excluded(fault, ending));
        self
    }

    /// Injects each failure at only one in `stride` operations. The failures take turns, and `stride` consecutive values
    /// of `rotation` together cover every case.
    #[must_use]
    pub fn one_in(self, stride: usize, rotation: u64) -> Self {
        Self { stride, rotation: rotation as usize % stride, ..self }
    }

    /// Repeats each case with the seeds `0..count`, so that different unsynced data survives.
    #[must_use]
    pub fn seeds(self, count: u64) -> Self {
        Self { seeds: count, ..self }
    }

    /// Runs `test` for each failure at each of the given operations.
    pub fn at(&self, operations: impl IntoIterator<Item = usize>, mut test: impl FnMut(Case)) {
        for at in operations {
            for number in 0..self.failures.len() {
                for case in self.cases(number, at) {
                    let _report = ReportOnPanic(case);
                    test(case);
                }
            }
        }
    }

    /// Runs `test` for each failure at one operation after another, until the call ends before its fault. `test` returns
    /// whether the call [reached](InjectedFault::is_reached) the fault.
    pub fn until_unreached(&self, mut test: impl FnMut(Case) -> bool) {
        let last = setting("REDRIVE_FAULT").map_or(usize::MAX, |only| only as usize);
        for number in 0..self.failures.len() {
            for at in 0..=last {
                let mut is_past_the_end = false;
                for case in self.cases(number, at) {
                    let _report = ReportOnPanic(case);
                    is_past_the_end |= !test(case);
                }
                if is_past_the_end {
                    break;
                }
            }
        }
    }

    /// The cases of one failure at one operation: one for each seed, or none if it is not that failure's turn.
    fn cases(&self, number: usize, at: usize) -> Vec<Case> {
        let has_turn = at % self.stride == (number + self.rotation) % self.stride;
        if !has_turn || setting("REDRIVE_FAULT").is_some_and(|only| only != at as u64) {
            return Vec::new();
        }
        let (fault, ending) = self.failures[number];
        (0..self.seeds).map(|seed| Case { at, fault, ending, number, seed }).collect()
    }
}

/// One run of a sweep.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The operation that fails, counted from the [injection](Self::inject).
    pub at: usize,
    pub fault: CrashFault,
    pub ending: Ending,
    /// The position of the failure among those of the sweep.
    pub number: usize,
    pub seed: u64,
}

impl Case {
    /// Schedules the fault. Call this right before the code under test.
    pub fn inject(&self, storage: &CrashStorage) -> InjectedFault {
        let operation = storage.operations() + self.at;
        storage.set_fault(operation, self.fault);
        InjectedFault { storage: storage.clone(), operation }
    }

    /// Applies the ending to the disk, which then works again.
    pub fn end(&self, storage: &CrashStorage) {
        match self.ending {
            Ending::PowerLoss => storage.power_loss(self.seed << 8 | self.at as u64),
            Ending::Kill => storage.kill(),
            Ending::Reopen | Ending::Continue => {}
        }
        storage.clear_fault();
    }
}

/// A fault that is scheduled on a disk.
#[derive(Debug)]
pub struct InjectedFault {
    storage: CrashStorage,
    operation: usize,
}

impl InjectedFault {
    /// Returns whether the disk has got as far as the fault. Ask before a crash, which restarts the count of operations.
    pub fn is_reached(&self) -> bool {
        self.storage.operations() > self.operation
    }
}

struct ReportOnPanic(Case);

impl Drop for ReportOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the sweep failed in {:?}", self.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rotations_of_a_strided_sweep_together_run_each_case_once() {
        let mut runs = [[0; 10]; FAILURES.len()];
        for rotation in 5..8 {
            Sweep::of_all_failures().one_in(3, rotation).at(0..10, |case| runs[case.number][case.at] += 1);
        }
        assert_eq!(runs, [[1; 10]; FAILURES.len()]);
    }

    #[test]
    fn an_open_ended_sweep_fails_each_operation_and_then_lets_the_call_finish() {
        let mut runs = Vec::new();
        Sweep::of(&[IO_ERROR, KILL]).until_unreached(|case| {
            let storage = disk_with("/d", case.seed);
            let fault = case.inject(&storage);
            let created = ["/d/a", "/d/b"].map(|path| storage.create_dir(Path::new(path)).is_ok());
            runs.push(created);
            fault.is_reached()
        });
        assert_eq!(runs[..3], [[false, true], [true, false], [true, true]]);
        assert_eq!(runs[3..], [[false, false], [true, false], [true, true]]);
    }
}
