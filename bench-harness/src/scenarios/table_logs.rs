//! Writes the compacted topic that the `table` scenario and the table's hot path read. Each key and value is computed
//! from a record's number.

use std::io::Write;
use std::ops::Range;
use std::path::Path;

use redrive::store::Producer;
use redrive::{Durability, Store, Topic, TopicConfig};

use crate::logs::NOW_MS;
use crate::suite::Outcome;

const TOPIC: &str = "state";
pub(crate) const PARTITION: &str = "state-0";
pub(super) const COMMIT_RECORDS: u64 = 100;

pub(super) type Key = [u8; 20];
pub(super) type Value = [u8; 100];

/// SplitMix64, which gives each number a different result.
pub(super) fn scramble(number: u64) -> u64 {
    let mut bits = number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ bits >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ bits >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ bits >> 31
}

pub(super) fn key(number: u64) -> Key {
    let mut key = [0; _];
    write!(&mut key[..], "user{:016x}", scramble(number)).expect("it fits");
    key
}

/// JSON whose numbers vary, padded with spaces.
pub(super) fn value(number: u64) -> Value {
    let random = scramble(!number);
    let status = ["shipped", "pending", "payable"][random as usize % 3];
    let cents = random % 999_983;
    let time = NOW_MS as u64 + number / COMMIT_RECORDS;

    let mut value = [b' '; _];
    write!(
        &mut value[..],
        r#"{{"order":{number},"status":"{status}","cents":{cents},"currency":"EUR","updated":{time}}}"#
    )
    .expect("it fits");
    value
}

/// The topic of a store that [`write`] has written.
pub(super) fn topic(store: &Store) -> Outcome<Topic> {
    Ok(store.get_topic(TOPIC).ok_or("the topic is missing")?)
}

pub(super) fn create_topic(store: &Store) -> Outcome<Topic> {
    Ok(store.topic(TOPIC, topic_config())?)
}

fn topic_config() -> TopicConfig {
    TopicConfig::partitions(1).compacted()
}

/// Commits one record for each of `numbers`. A number below `keys` gets a new key, and any other updates a random key.
pub(super) fn commit(producer: &Producer, topic: &Topic, numbers: Range<u64>, keys: u64) -> Outcome {
    let mut txn = producer.begin()?;
    for number in numbers {
        let key = key(if number < keys { number } else { scramble(number) % keys });
        txn.send(topic, 0, key, value(number))?;
    }
    Ok(txn.commit()?)
}

/// Appends records to the store in a directory, in commits of 100. `codec` is a value of `compression.type`. `numbers`
/// and `keys` are as in `commit`.
pub(crate) fn write(dir: &Path, codec: &str, numbers: Range<u64>, keys: u64) -> Outcome {
    let store = Store::options().durability(Durability::PageCache).open(dir)?;
    // Setting `segment.bytes`, even to Kafka's default, keeps the store from compacting the updates before they are
    // loaded.
    let config = topic_config().set("compression.type", codec).set("segment.bytes", "1073741824");
    let topic = store.topic(TOPIC, config)?;
    let producer = store.producer("writer")?;
    for first in numbers.clone().step_by(COMMIT_RECORDS as usize) {
        commit(&producer, &topic, first..numbers.end.min(first + COMMIT_RECORDS), keys)?;
    }
    Ok(store.close()?)
}
