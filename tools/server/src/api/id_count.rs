//! Counts the transactional ids for `--max-transactional-ids`. A count visits every recently used id, so the ids are
//! counted only when the limit may have been reached.

use std::time::{Duration, Instant};

use redrive::Store;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use tokio::task::block_in_place;

/// At the limit, expired ids are noticed within this time.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(1);

/// The last count.
#[derive(Default)]
pub(super) struct IdCount {
    ids: u64,
    /// The number of records in `__transaction_state` before the count. Each later record may have added an id.
    records: u64,
    at: Option<Instant>,
}

impl IdCount {
    /// Whether the limit would be reached if every record since the last count had added an id. This needs no count.
    pub(super) fn may_reach(&self, limit: u64, store: &Store) -> bool {
        self.ids + records(store).saturating_sub(self.records) >= limit
    }

    /// Whether the limit is reached. It counts the ids again only if the last count cannot decide that.
    pub(super) fn reaches(&mut self, limit: u64, store: &Store) -> bool {
        let was_just_reached = self.ids >= limit && self.at.is_some_and(|at| at.elapsed() < RECOUNT_INTERVAL);
        if !was_just_reached && self.may_reach(limit, store) {
            self.records = records(store);
            self.ids = block_in_place(|| store.metrics().ids);
            self.at = Some(Instant::now());
        }
        self.ids >= limit
    }
}

/// The number of records ever committed to `__transaction_state`: the sum of its high watermarks.
fn records(store: &Store) -> u64 {
    let Some(topic) = store.get_topic(TRANSACTION_STATE_TOPIC) else { return 0 };
    let partitions = (0..topic.partition_count()).flat_map(|index| topic.partition(index));
    partitions.map(|partition| partition.offsets().high_watermark.0.unsigned_abs()).sum()
}
