//! Frees large things in the background, so that no reader has to.
//!
//! Unmapping an index or a segment takes about half a second per GiB. The thread that drops the last reference pays
//! that cost. So this list holds an extra reference to each such value, and a background job drops it once all readers
//! have dropped theirs. [`Freeing`](crate::io::Freeing) then frees a deleted segment's disk space.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::sys::machine::sync::Mutex;

/// The shortest time between two checks of whether an item's readers are done.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// After this time the list drops its reference even if a reader still has one, and that reader frees the value. The
/// list has to poll, because no event tells when a reader is done.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Garbage(Mutex<Vec<Item>>);

struct Item {
    value: Arc<dyn Send + Sync>,
    /// The item is not freed before this time, and its age counts from it.
    not_before: Instant,
}

impl Garbage {
    pub(crate) fn push(&self, value: Arc<dyn Send + Sync>, not_before: Instant) {
        self.0.lock().push(Item { value, not_before });
    }

    /// Frees what no reader holds, and returns when to look at the rest again.
    pub(crate) fn collect(&self) -> Option<Instant> {
        let now = Instant::now();
        // An item has no age until its `not_before` has come.
        let age = |item: &Item| now.checked_duration_since(item.not_before);
        let can_drop = |item: &mut Item| {
            let Some(age) = age(item) else { return false };
            let has_no_reader = Arc::strong_count(&item.value) == 1;
            has_no_reader || age > WAIT_MAX
        };
        let mut items = self.0.lock();
        let freed = Vec::from_iter(items.extract_if(.., can_drop));
        // Wait for as long as the item has waited so far, so that the checks back off exponentially.
        let next_look = |item: &Item| age(item).map_or(item.not_before, |age| now + age.max(WAIT_MIN));
        let next = items.iter().map(next_look).min();
        // Freeing is slow, so release the lock first.
        drop(items);
        drop(freed);
        next
    }

    pub(crate) fn clear(&self) {
        let items = std::mem::take(&mut *self.0.lock());
        drop(items);
    }
}
