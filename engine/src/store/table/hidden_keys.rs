//! The keys of a table that have hidden records, which counting and iterating must leave out.

use std::collections::HashMap;
use std::sync::Arc;

/// Which live records of one key are hidden.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hidden {
    /// The partition whose record counts. It is `None` if the newest record is a tombstone.
    pub(super) except: Option<i32>,
    /// The number of hidden records.
    pub(super) count: u32,
}

/// A map that snapshots share cheaply. While `base` is shared, changes go to a small second map, which is all that a
/// clone copies.
#[derive(Clone, Debug, Default)]
pub(crate) struct HiddenKeys {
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

    /// All keys. The result may repeat a key, and may include keys that were removed.
    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.base.keys().chain(self.changes.keys()).map(|key| &**key)
    }

    pub(super) fn set(&mut self, key: Box<[u8]>, hidden: Option<Hidden>) {
        // Each clone copies `changes`, whereas folding them into a shared `base` copies that once. The two costs are
        // about equal when the number of changes reaches the square root of the base's size, so fold them in then.
        let is_base_shared = Arc::strong_count(&self.base) > 1;
        if is_base_shared && self.changes.len() < self.base.len().isqrt() {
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
