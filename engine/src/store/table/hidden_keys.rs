//! The keys whose live records in some partitions do not count.

use std::collections::HashMap;
use std::sync::Arc;

/// A key with live records that do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hidden {
    /// The partition whose record counts. `None` if a tombstone decides.
    pub(super) except: Option<i32>,
    /// The number of live records that do not count.
    pub(super) count: u32,
}

/// A map that snapshots share. A clone copies only the changes that were made while an earlier clone existed.
#[derive(Clone, Debug, Default)]
pub(super) struct HiddenKeys {
    base: Arc<HashMap<Box<[u8]>, Hidden>>,
    /// The entries that replace those of `base`. `None` removes one.
    changes: HashMap<Box<[u8]>, Option<Hidden>>,
}

impl HiddenKeys {
    #[inline]
    pub(super) fn get(&self, key: &[u8]) -> Option<&Hidden> {
        match self.changes.get(key) {
            Some(changed) => changed.as_ref(),
            None => self.base.get(key),
        }
    }

    /// All keys, some of them twice, and some that were removed.
    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.base.keys().chain(self.changes.keys()).map(|key| &**key)
    }

    pub(super) fn set(&mut self, key: Box<[u8]>, hidden: Option<Hidden>) {
        // At the square root, copying the changes for each clone has cost about as much as copying the base once.
        if Arc::strong_count(&self.base) > 1 && self.changes.len() < self.base.len().isqrt() {
            self.changes.insert(key, hidden);
            return;
        }
        let base = Arc::make_mut(&mut self.base);
        for (key, hidden) in std::mem::take(&mut self.changes).into_iter().chain([(key, hidden)]) {
            match hidden {
                Some(hidden) => base.insert(key, hidden),
                None => base.remove(&key),
            };
        }
    }
}
