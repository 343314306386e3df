//! Sizes at which the engine takes another path, which the simulation lowers so that its short histories cross them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

/// 0 leaves every threshold at its default.
static SEED: AtomicU64 = AtomicU64::new(0);

/// A constant that tests may vary. Without debug assertions, it compiles to its default.
#[derive(Hash)]
pub(crate) struct Threshold<T: 'static> {
    default: T,
    alternatives: &'static [T],
}

impl<T: Copy + Hash> Threshold<T> {
    /// The engine must be correct with each alternative, whatever values the other thresholds have.
    pub(crate) const fn new(default: T, alternatives: &'static [T]) -> Self {
        Self { default, alternatives }
    }

    #[inline]
    pub(crate) fn get(&self) -> T {
        if cfg!(debug_assertions) { self.for_seed(SEED.load(Ordering::Relaxed)) } else { self.default }
    }

    /// The default is as likely as each alternative. Thresholds with different values vary independently.
    fn for_seed(&self, seed: u64) -> T {
        if seed == 0 {
            return self.default;
        }
        let mut hasher = DefaultHasher::new();
        (seed, self).hash(&mut hasher);
        let choice = hasher.finish() % (self.alternatives.len() as u64 + 1);
        self.alternatives.get(choice as usize).copied().unwrap_or(self.default)
    }
}

/// Lets `seed` choose the value of every threshold in the process, or restores the defaults for 0. No log may be open.
///
/// It has no effect without debug assertions.
pub fn vary_thresholds(seed: u64) {
    SEED.store(seed, Ordering::Relaxed);
}
