//! Checks the engine's entry relocation in every interleaving, under a weak memory model.
//!
//! The engine's own source file is compiled with loom's atomics. `arc_swap` is replaced by an index with release stores
//! and acquire loads, which guarantees no more than that crate.

#[path = "../../../engine/src/replay/index/generations.rs"]
mod generations;

use std::panic::catch_unwind;

use generations::{Generations, renew};
use loom::model::Builder;
use loom::thread;
use primitives::{Arc, AtomicU64, Ordering};
use redrive_tests::scale::scaled;

mod primitives {
    pub(super) use std::sync::Arc;
    use std::sync::OnceLock;

    use loom::sync::atomic::AtomicUsize;
    pub(super) use loom::sync::atomic::{AtomicU64, Ordering, fence};

    /// Everything that was ever stored, and the number of the last.
    #[derive(Debug)]
    pub(super) struct ArcSwap<T> {
        stored: [OnceLock<Arc<T>>; 8],
        last: AtomicUsize,
    }

    impl<T> ArcSwap<T> {
        pub(super) fn from_pointee(first: T) -> Self {
            let stored = [const { OnceLock::new() }; 8];
            let _ = stored[0].set(Arc::new(first));
            Self { stored, last: AtomicUsize::new(0) }
        }

        pub(super) fn load_full(&self) -> Arc<T> {
            Arc::clone(self.stored[self.last.load(Ordering::Acquire)].get().expect("it was stored"))
        }

        /// By one thread.
        pub(super) fn store(&self, next: Arc<T>) {
            let number = self.last.load(Ordering::Relaxed) + 1;
            assert!(self.stored[number].set(next).is_ok());
            self.last.store(number, Ordering::Release);
        }
    }
}

/// Addresses from here on belong to appended records, which do not move.
const APPENDED: u64 = 100;

/// The current and previous addresses of records.
#[derive(Clone, Debug)]
struct Places {
    records: &'static [(u64, &'static str)],
    moves: &'static [(u64, u64)],
}

impl Places {
    fn now(&self, place: u64) -> u64 {
        self.moves.iter().find(|(from, _)| *from == place).map_or(place, |(_, to)| *to)
    }

    fn record(&self, place: u64) -> &'static str {
        let at_address =
            |(other, record): &(u64, &'static str)| (*other == self.now(place)).then_some(*record);
        if place == APPENDED {
            "newer"
        } else {
            self.records.iter().find_map(at_address).unwrap_or("nothing")
        }
    }
}

/// The record moves from 3 to 13, and then to 1, where another record was at first.
const FIRST: Places = Places { records: &[(1, "another"), (3, "old")], moves: &[] };
const PASSES: [Places; 2] = [
    Places { records: &[(13, "old")], moves: &[(3, 13), (1, 11)] },
    Places { records: &[(1, "old")], moves: &[(13, 1)] },
];

/// The lookup and the relocation, which the planted bugs replace.
#[derive(Clone, Copy)]
struct Steps {
    look: fn(&Generations<Places>, &AtomicU64) -> &'static str,
    clean: fn(&Generations<Places>, &AtomicU64, Places, Places),
}

const RIGHT: Steps = Steps {
    look: |generations, entry| generations.read(|places| places.record(entry.load(Ordering::Relaxed))).1,
    clean: |generations, entry, both, next| {
        generations.advance(both, next, |both| renew(entry, |place| both.now(place)));
    },
};

/// Runs lookups, successive compaction passes and an optional append concurrently.
fn run(steps: Steps, appends: bool, preemptions: usize) {
    let mut builder = Builder::new();
    builder.preemption_bound = Some(preemptions);
    builder.check(move || {
        let shared = Arc::new((Generations::new(FIRST), AtomicU64::new(3)));
        let cleaner = {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                for both in PASSES {
                    let next = Places { moves: &[], ..both.clone() };
                    (steps.clean)(&shared.0, &shared.1, both, next);
                }
            })
        };
        let appender = appends.then(|| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || {
                shared.1.fetch_max(APPENDED, Ordering::Relaxed);
            })
        });
        let seen = [(); 2].map(|()| (steps.look)(&shared.0, &shared.1));
        let right: &[[&str; 2]] = &[["old", "old"], ["old", "newer"], ["newer", "newer"]];
        assert!(right[..if appends { 3 } else { 1 }].contains(&seen), "{seen:?}");
        cleaner.join().expect("no panic");
        appender.into_iter().for_each(|appender| appender.join().expect("no panic"));
        let last = (steps.look)(&shared.0, &shared.1);
        assert_eq!(last, if appends { "newer" } else { "old" });
    });
}

#[test]
fn a_lookup_never_sees_a_wrong_record_during_relocation() {
    // More preemptions take minutes.
    run(RIGHT, false, scaled(2, 3));
    run(RIGHT, true, 2);
}

#[test]
fn planted_ordering_bugs_are_detected() {
    let without_a_second_look: Steps = Steps {
        look: |generations, entry| generations.current().record(entry.load(Ordering::Relaxed)),
        ..RIGHT
    };
    let without_a_fence: Steps = Steps {
        look: |generations, entry| loop {
            let generation = generations.current();
            let seen = generation.record(entry.load(Ordering::Relaxed));
            if Arc::ptr_eq(&generations.current(), &generation) {
                return seen;
            }
        },
        ..RIGHT
    };
    let without_comparing: Steps = Steps {
        clean: |generations, entry, both, next| {
            let store =
                |both: &Places| entry.store(both.now(entry.load(Ordering::Acquire)), Ordering::Release);
            generations.advance(both, next, store);
        },
        ..RIGHT
    };
    let too_early: Steps = Steps {
        clean: |generations, entry, both, next| {
            renew(entry, |place| both.now(place));
            generations.advance(both, next, |_| ());
        },
        ..RIGHT
    };
    let too_late: Steps = Steps {
        clean: |generations, entry, both, next| {
            generations.advance(both.clone(), next, |_| ());
            renew(entry, |place| both.now(place));
        },
        ..RIGHT
    };
    let wrong = [without_a_second_look, without_a_fence, without_comparing, too_early, too_late];
    for (number, steps) in wrong.into_iter().enumerate() {
        assert!(catch_unwind(|| run(steps, true, 2)).is_err(), "{number}");
    }
}
