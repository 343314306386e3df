//! The transactional ids behind the open transactions of `__consumer_offsets`, whose batches have only a producer id.

use std::collections::BTreeMap;

use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::replay::Loaded;
use redrive::transaction_log::TransactionState;

use crate::diagnosis::facts::Deadline;

/// The owner of each open transaction, by producer id. The map is empty unless the transaction log was profiled too.
pub(crate) type Owners = BTreeMap<i64, Owner>;

pub(crate) struct Owner {
    pub(crate) id: String,
    pub(crate) deadline: Deadline,
}

/// Finds the Ongoing transactions that include offsets. An entry that cannot be read is skipped here, because the scan
/// of its partition reports it.
pub(crate) fn find(loaded: &Loaded) -> Owners {
    let mut owners = Owners::new();
    for entry in loaded.maps().flat_map(|map| map.in_states(&[TransactionState::Ongoing])).flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.partitions.iter().flatten().any(|of| of.topic == CONSUMER_OFFSETS_TOPIC.as_bytes()) {
            let owner = Owner { id: entry.id().into_owned(), deadline: Deadline::of(&metadata) };
            owners.insert(metadata.producer_id.0, owner);
        }
    }
    owners
}
