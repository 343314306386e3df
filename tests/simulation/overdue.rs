//! Finds the work that the background tasks should have done by now. The model only bounds what they may do.

use redrive::transaction_log::TransactionState;
use redrive::{Partition, Store, block_on};

use crate::lookups::frames;
use crate::model::{CLIENT_IDS, PRODUCER_IDS};
use crate::world::World;

/// The longest interval of the coordinator's checks. Waiting it out would only cost time.
const INTERVAL_MS: i64 = 10_000;

/// Describes each transaction, id and segment that is past its limit. The store must have met no fault.
pub(crate) fn overdue(world: &World, store: &Store) -> Vec<String> {
    let now_ms = world.scheduler.now_ms();
    let mut overdue = Vec::new();
    for id in PRODUCER_IDS.into_iter().chain(CLIENT_IDS) {
        let Ok(found) = block_on(store.broker().describe_transaction(id.as_bytes())) else { continue };
        let due_ms = match found.state() {
            TransactionState::Ongoing => {
                found.start_timestamp_ms() + i64::from(found.transaction_timeout_ms())
            }
            _ => found.last_update_timestamp_ms() + world.settings.id_expiration_ms,
        };
        if now_ms > due_ms + INTERVAL_MS {
            overdue.push(format!("{id}, which is {:?} and was due at {due_ms}", found.state()));
        }
    }

    for partition in store.broker().partitions() {
        if exceeds_retention(store, &partition, now_ms) {
            overdue.push(format!("the first segment of {}", partition.topic_partition()));
        }
    }
    overdue
}

/// Whether retention should have deleted the partition's first segment.
fn exceeds_retention(store: &Store, partition: &Partition, now_ms: i64) -> bool {
    let config = store.get_topic(&partition.topic_partition().topic).expect("a partition's topic").config();
    let properties = config.properties();
    // The cleaner applies the retention of compacted topics, at long intervals.
    if properties.get("cleanup.policy").is_none_or(|policy| policy != "delete") {
        return false;
    }

    let limit = |property: &str| properties.get(property)?.parse::<i64>().ok();
    let view = partition.log().view();
    let (first, others) = view.segments().split_first().expect("an active segment");
    let other_bytes: u64 = others.iter().map(|segment| segment.size()).sum();
    let bytes = first.bytes().expect("a read without a fault");
    let newest_ms = frames(&bytes).map(|frame| frame.max_timestamp()).max();

    let is_below_start =
        others.first().is_some_and(|next| next.base_offset() <= view.offsets().log_start_offset);
    let is_too_large = limit("retention.bytes").is_some_and(|limit| other_bytes as i64 >= limit);
    let is_too_old =
        limit("retention.ms").zip(newest_ms).is_some_and(|(limit, newest_ms)| now_ms - newest_ms > limit);
    is_below_start || is_too_large || is_too_old
}
