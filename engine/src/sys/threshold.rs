//! *Thresholds*: sizes at which the engine takes another code path. The simulation tests lower them, so that their
//! small logs reach those paths too.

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
    /// `alternatives` are the values that tests may use instead of `default`. The engine must be correct with each of
    /// them, whatever values the other thresholds have.
    pub(crate) const fn new(default: T, alternatives: &'static [T]) -> Self {
        Self { default, alternatives }
    }

    #[inline]
    pub(crate) fn get(&self) -> T {
        if cfg!(debug_assertions) { self.for_seed(SEED.load(Ordering::Relaxed)) } else { self.default }
    }

    /// The value that a seed selects. The default is as likely as each alternative. The choice also depends on this
    /// threshold's own values, so that thresholds vary independently unless all their values are equal.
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
