//! An open store, and the place of each of the checker's keys in it.
//!
//! | keys | topic | rule |
//! |---|---|---|
//! | 0 to 2 | `compacted` | even keys are in partition 0, and odd ones in partition 1 |
//! | 3, [`MOVING_KEY`] | `compacted` | each write goes to either partition, and follows a read of the key |
//! | 4 and 5 | `trimmed` | a deletion of old records can remove the value |
//! | 6, [`STREAM`] | `stream` | the value is that of the topic's last record |

use redrive::{Producer, Result, Store, Table, Topic, TopicConfig};
use redrive_tests::logs::Rng;

use super::checker::{KEYS, NO_VALUE, State};
use super::guarded::Inventory;

/// The number of keys in the compacted topic.
pub(super) const COMPACTED_KEYS: usize = 4;
pub(super) const MOVING_KEY: usize = 3;
pub(super) const STREAM: usize = KEYS - 1;

/// An open store.
pub(super) struct Session {
    pub(super) store: Store,
    /// A compacted topic with two partitions.
    pub(super) compacted: Topic,
    /// A topic that loses its old records.
    pub(super) trimmed: Topic,
    /// A topic without a table.
    pub(super) stream: Topic,
    pub(super) compacted_table: Table,
    trimmed_table: Table,
    pub(super) inventory: Inventory,
    /// Fewer than there are threads, so that some are shared.
    pub(super) producers: Vec<Producer>,
}

/// The bytes of a key in a record.
pub(super) fn name(key: usize) -> [u8; 1] {
    [key as u8]
}

pub(super) fn decode(value: Option<&[u8]>) -> u64 {
    value.map_or(NO_VALUE, |value| u64::from_be_bytes(*value.first_chunk().expect("a value")))
}

impl Session {
    pub(super) fn new(store: Store) -> Result<Self> {
        let config = |partitions| TopicConfig::partitions(partitions).set("segment.bytes", 4000);
        let compacted = store.topic("compacted", config(2).compacted())?;
        let trimmed = store.topic("trimmed", config(1).set("compression.type", "lz4"))?;
        let stream = store.topic("stream", config(1))?;

        let compacted_table = compacted.table()?;
        let trimmed_table = trimmed.table()?;
        let producers = ["a", "b", "c"].iter().map(|id| store.producer(id)).collect::<Result<_>>()?;
        let inventory = Inventory::new(&store)?;
        Ok(Self { store, compacted, trimmed, stream, compacted_table, trimmed_table, inventory, producers })
    }

    /// The values, while no call runs.
    pub(super) fn state(&self) -> Result<State> {
        let mut state = [NO_VALUE; KEYS];
        for (key, value) in state.iter_mut().enumerate().take(STREAM) {
            *value = decode(self.table(key).get(name(key))?.as_deref());
        }
        let (last_value, _) = self.read_stream()?;
        state[STREAM] = last_value;
        Ok(state)
    }

    pub(super) fn trimmed_end(&self) -> Result<i64> {
        Ok(self.trimmed.offsets(0)?.end)
    }

    pub(super) fn table(&self, key: usize) -> &Table {
        if key < COMPACTED_KEYS { &self.compacted_table } else { &self.trimmed_table }
    }

    /// The topic and the partition for a write of this key.
    pub(super) fn place(&self, key: usize, random: &mut Rng) -> (&Topic, i32) {
        match key {
            MOVING_KEY => (&self.compacted, random.below(2) as i32),
            ..COMPACTED_KEYS => (&self.compacted, key as i32 % 2),
            STREAM => (&self.stream, 0),
            _ => (&self.trimmed, 0),
        }
    }

    /// The value of the last record, and the offset after it.
    pub(super) fn read_stream(&self) -> Result<(u64, i64)> {
        let last = self.stream.read_committed(0, ..)?.last().transpose()?;
        Ok(last.map_or((NO_VALUE, 0), |record| (decode(record.value()), record.offset() + 1)))
    }
}
