//! Defers updates of a table's index until the older keys that they are compared with can be read in log order.
//!
//! Applying an update compares its key with the key of the older record. If the log is not in the page cache, each such
//! comparison is a random read from disk. So once those reads are seen to miss the cache, updates are collected with
//! copies of their keys, sorted by the address of the older record, and applied in a *sweep* over the log.
//!
//! Only uncompressed records are deferred. Their byte positions show which of two is later, so the later record wins
//! in whatever order they are applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nix::sys::resource::{UsageWho, getrusage};

use super::candidates::{COPIED, KeyBuffers, KeyCandidate};
use super::location::KeyLocation;
use crate::sys::machine::cpu::BLOCK;
use crate::sys::machine::sync::Mutex;
use crate::sys::threshold::Threshold;

/// Page faults are counted for only one group of candidates in every so many candidates, because counting takes two
/// system calls.
const SAMPLE_CANDIDATES: Threshold<usize> = Threshold::new(8192, &[1, 20]);
/// Deferring starts once applying one group of candidates has waited for the disk this many times.
const MISSES_MIN: Threshold<u64> = Threshold::new(4, &[0]);
/// A sweep starts once the updates take twice the memory of the index, within these bounds. Each sweep may read the
/// whole log. With a fixed size, a larger table would need more sweeps, so the size grows with the index.
const SWEEP_BYTES_MIN: u64 = 16 << 20;
const SWEEP_BYTES_MAX: Threshold<u64> = Threshold::new(1 << 30, &[200, 1000]);
/// The updates of a sweep that a thread takes at a time.
const PIECE_UPDATES: Threshold<usize> = Threshold::new(2048, &[2]);

/// A candidate whose key is probably in the index already.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeferredUpdate {
    /// The location of the record that the candidate probably replaces.
    pub(super) older: KeyLocation,
    pub(super) candidate: KeyCandidate,
}

#[derive(Debug, Default)]
struct Updates {
    list: Vec<DeferredUpdate>,
    /// Copies of the candidates' keys.
    keys: Vec<u8>,
}

/// Sorted updates, which any number of threads apply.
#[derive(Debug)]
pub(super) struct UpdateSweep {
    updates: Updates,
    /// The first update that no thread has taken.
    next: AtomicUsize,
}

/// The deferred updates of one layer.
#[derive(Debug, Default)]
pub(super) struct Deferred {
    is_on: AtomicBool,
    candidates_seen: AtomicUsize,
    collected: Mutex<Updates>,
    /// The current sweep. Threads finish it before they collect more updates, which bounds the memory.
    running: Mutex<Option<Arc<UpdateSweep>>>,
}

impl Deferred {
    pub(super) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Relaxed)
    }

    pub(super) fn turn_on(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    /// Runs `apply`, which applies a group of this many candidates directly. If it has to wait for the disk, deferring
    /// is turned on.
    #[inline]
    pub(super) fn measure_misses<T>(&self, candidates: usize, apply: impl FnOnce() -> T) -> T {
        let seen = self.candidates_seen.fetch_add(candidates, Ordering::Relaxed);
        // Sample the group with which the total passes a multiple of `SAMPLE_CANDIDATES`.
        let is_sampled = seen % SAMPLE_CANDIDATES.get() + candidates >= SAMPLE_CANDIDATES.get();
        let faults_before = is_sampled.then(major_faults);
        let result = apply();
        if let Some(faults_before) = faults_before {
            let misses = major_faults().saturating_sub(faults_before);
            if misses >= MISSES_MIN.get() {
                self.turn_on();
            }
        }
        result
    }

    /// Collects updates, with copies of their keys. Returns the updates whose keys it has no space to copy, which the
    /// caller must apply.
    ///
    /// It starts a sweep once the collected updates take twice `index_bytes`, within the bounds of a sweep's size. It
    /// starts one earlier if they take a quarter of `free_bytes`.
    pub(super) fn add<'a>(
        &self,
        mut updates: &'a [DeferredUpdate],
        keys: KeyBuffers<'_>,
        index_bytes: u64,
        free_bytes: u64,
    ) -> &'a [DeferredUpdate] {
        let sweep_bytes = (2 * index_bytes).max(SWEEP_BYTES_MIN).min(SWEEP_BYTES_MAX.get());
        let bytes_max = sweep_bytes.min(free_bytes / 4);
        let mut collected = self.collected.lock();
        // The position of a copy must stay below `COPIED`, the flag that marks it as a copy.
        while let [DeferredUpdate { older, candidate }, rest @ ..] = updates
            && collected.keys.len() + (candidate.key_len as usize) < COPIED as usize
        {
            let key_at = collected.keys.len() as u32 | COPIED;
            collected.keys.extend_from_slice(&keys.starting_at_key(candidate)[..candidate.key_len as usize]);
            collected
                .list
                .push(DeferredUpdate { older: *older, candidate: KeyCandidate { key_at, ..*candidate } });
            updates = rest;
        }

        let is_full = (size_of_val(&collected.list[..]) + collected.keys.len()) as u64 >= bytes_max;
        drop(collected);
        if is_full {
            self.start_sweep();
        }
        updates
    }

    /// Starts a sweep of the collected updates, unless there are none or the last sweep has some left.
    pub(super) fn start_sweep(&self) {
        let mut running = self.running.lock();
        if running.as_ref().is_some_and(|sweep| !sweep.is_taken()) {
            return;
        }
        *running = None;

        let mut updates = std::mem::take(&mut *self.collected.lock());
        if !updates.list.is_empty() {
            updates.list.sort_unstable_by_key(|update| update.older);
            tracing::debug!(updates = updates.list.len(), "applying updates of a table in log order");
            // Pad the keys, because the last one is read in whole blocks too.
            updates.keys.extend_from_slice(&[0; BLOCK]);
            *running = Some(Arc::new(UpdateSweep { updates, next: AtomicUsize::new(0) }));
        }
    }

    /// The latest sweep, if it has updates left.
    pub(super) fn running(&self) -> Option<Arc<UpdateSweep>> {
        let mut running = self.running.lock();
        running.take_if(|sweep| sweep.is_taken());
        running.clone()
    }
}

impl UpdateSweep {
    /// Whether threads have taken all updates. They may still be applying them.
    fn is_taken(&self) -> bool {
        self.next.load(Ordering::Relaxed) >= self.updates.list.len()
    }

    /// Takes the next updates, which the caller must apply. Empty once all are taken.
    pub(super) fn take(&self) -> Vec<KeyCandidate> {
        let first = self.next.fetch_add(PIECE_UPDATES.get(), Ordering::Relaxed);
        let rest = self.updates.list.get(first..).unwrap_or_default();
        Vec::from_iter(rest.iter().take(PIECE_UPDATES.get()).map(|update| update.candidate))
    }

    pub(super) fn keys(&self) -> KeyBuffers<'_> {
        let no_window = &[];
        KeyBuffers::new(no_window, &self.updates.keys)
    }
}

/// The number of times that this thread has waited for a mapped page to be read.
fn major_faults() -> u64 {
    if cfg!(miri) {
        return 0;
    }
    getrusage(UsageWho::RUSAGE_THREAD).map_or(0, |usage| usage.major_page_faults().unsigned_abs())
}
