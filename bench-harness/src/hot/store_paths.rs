//! The hot paths that write through a `Store` with default options.

use std::path::Path;

use redrive::{Store, TopicConfig};

use super::section::{Section, section};
use crate::suite::Outcome;

const COMMITS: u64 = 3000;
const RECORDS_PER_COMMIT: u64 = 100;
/// Each key is updated three times, so that the cleaner has work.
const TABLE_KEYS: u64 = COMMITS * RECORDS_PER_COMMIT / 3;
/// A prime, which scatters the updates of a commit over all keys.
const KEY_STRIDE: u64 = 7919;

/// Commits 100-byte records to a new store.
pub(super) fn commit(dir: &Path, sections: &mut Vec<Section>) -> Outcome {
    let store = Store::open(dir)?;
    let topic = store.topic("orders", TopicConfig::partitions(1))?;
    let producer = store.producer("writer")?;

    section(sections, || {
        for _ in 0..COMMITS {
            let mut txn = producer.begin()?;
            for key in 0..RECORDS_PER_COMMIT {
                txn.send(&topic, 0, key.to_be_bytes(), [7; 100])?;
            }
            txn.commit()?;
        }
        Outcome::Ok(())
    })?;

    Ok(store.close()?)
}

/// Updates a table, and reads the last key of each commit.
pub(super) fn update_table(dir: &Path, sections: &mut Vec<Section>) -> Outcome {
    let store = Store::open(dir)?;
    let topic = store.topic("balances", TopicConfig::partitions(1).compacted())?;
    let table = topic.table()?;
    let producer = store.producer("writer")?;

    let mut key = 0;
    section(sections, || {
        for commit in 0..COMMITS {
            let value = [commit as u8; 1000];
            let mut txn = producer.begin()?;
            for _ in 0..RECORDS_PER_COMMIT {
                key = (key + KEY_STRIDE) % TABLE_KEYS;
                txn.send(&topic, 0, u64::to_be_bytes(key), value)?;
            }
            txn.commit()?;
            assert_eq!(table.get(u64::to_be_bytes(key))?.as_deref(), Some(&value[..]));
        }
        Outcome::Ok(())
    })?;

    Ok(store.close()?)
}
