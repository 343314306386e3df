//! Writes the partition of `__consumer_offsets` that twelve busy consumers leave.
//!
//! The model is a real broker's log of 4 M commits, which Java consumers sent as fast as they could. It has the same
//! names as this one, 103 records in an average batch, and 89.3 bytes per record. `redrive generate` cannot write that
//! shape, because each of its batches has one group and keys of one length.

use std::path::Path;

use redrive::batch::BatchBuilder;
use redrive::log::Log;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, OffsetKey};

use crate::logs::{self, LEADER_EPOCH, NOW_MS};
use crate::scenarios::table_logs::scramble;
use crate::suite::Outcome;

/// The first group reads the first topic, and each further group reads one more.
const GROUPS: [&str; 4] = ["billing", "fraud-detection", "connect-s3-archive", "search-indexer-blue"];
const TOPICS: [&str; 4] = ["orders", "payments.v2", "inventory-changes", "prod.crm.customer-events"];
const TOPIC_PARTITIONS: i32 = 24;
const GROUP_MEMBERS: i32 = 3;
/// The combinations of a group, a topic and a partition.
pub(super) const KEYS: u64 = 240;

/// Kafka 4 writes the requests that arrive together as one batch. These equally likely numbers of requests follow the
/// quantiles of the real batch sizes.
const BATCH_REQUESTS: [usize; 20] = [1, 1, 1, 1, 2, 2, 2, 3, 3, 4, 4, 5, 5, 6, 8, 9, 10, 12, 12, 12];

/// A partition that a consumer reads.
struct AssignedPartition {
    key: Vec<u8>,
    topic_id: [u8; 16],
    partition: i32,
}

/// A consumer's commit of all its partitions.
struct CommitRequest<'a> {
    partitions: &'a [AssignedPartition],
    /// The number of this consumer's earlier requests.
    turn: i64,
}

/// Writes a log directory in which each consumer commits `turns` times.
pub(super) fn write(dir: &Path, turns: u64) -> Outcome {
    let mut draws = 0;
    let mut random_below = |bound: usize| {
        draws += 1;
        scramble(draws) as usize % bound
    };

    let mut consumers = Vec::new();
    for group in 0..GROUPS.len() {
        consumers.extend((0..GROUP_MEMBERS).map(|member| assignment(group, member)));
    }

    let mut order = Vec::from_iter(&consumers);
    let mut requests = Vec::new();
    for turn in 0..turns as i64 {
        // One consumer overtakes another. As in the real log, 98% of the keys then have the same successor as before.
        let overtaken = random_below(order.len() - 1);
        order.swap(overtaken, overtaken + 1);
        requests.extend(order.iter().map(|&partitions| CommitRequest { partitions, turn }));
    }

    let log = logs::open_log_with(dir, &format!("{CONSUMER_OFFSETS_TOPIC}-0"), logs::coordinator_config());
    let mut unwritten = &requests[..];
    while !unwritten.is_empty() {
        let count = BATCH_REQUESTS[random_below(BATCH_REQUESTS.len())];
        let (batch, rest) = unwritten.split_at(count.min(unwritten.len()));
        append(&log, batch)?;
        unwritten = rest;
    }
    log.update_high_watermark(log.log_end_offset())?;
    log.close()
}

/// Returns the partitions of one member of a group, in the order of its requests.
fn assignment(group: usize, member: i32) -> Vec<AssignedPartition> {
    let mut assigned = Vec::new();
    for (number, topic) in (0..).zip(&TOPICS[..=group]) {
        let topic_bits = scramble(number);
        // A Java consumer lists a topic's partitions in the order of a hash map: unsorted, but the same every time.
        let mut partitions = Vec::from_iter((member..TOPIC_PARTITIONS).step_by(GROUP_MEMBERS as usize));
        partitions.sort_by_key(|partition| scramble(topic_bits ^ *partition as u64));

        for partition in partitions {
            let mut key = Vec::new();
            OffsetKey { group: GROUPS[group].as_bytes(), topic: topic.as_bytes(), partition }
                .encode(&mut key)
                .expect("the names are short");
            assigned.push(AssignedPartition {
                key,
                topic_id: u128::from(topic_bits).to_be_bytes(),
                partition,
            });
        }
    }
    assigned
}

/// Appends the requests as one batch. As in a broker, each batch has its own write. Larger writes would leave larger
/// folios in the page cache, which are faster to map.
fn append(log: &Log, requests: &[CommitRequest<'_>]) -> Outcome {
    let mut builder = BatchBuilder::new(log.log_end_offset());
    builder.leader_epoch(LEADER_EPOCH);

    let mut value = Vec::new();
    for request in requests {
        let timestamp = NOW_MS + request.turn;
        for assigned in request.partitions {
            // The offsets and epochs differ between partitions, so that neighbouring values are not equal.
            let mut commit = OffsetCommit::new(7 * request.turn + i64::from(assigned.partition), timestamp);
            commit.leader_epoch = assigned.partition % 5;
            commit.topic_id = Some(assigned.topic_id);

            value.clear();
            commit.encode(&mut value).expect("there is no metadata");
            builder.push(&logs::record(timestamp, &assigned.key, &value))?;
        }
    }

    let appended = log.append_as_follower(&builder.build()?, LEADER_EPOCH, NOW_MS)?;
    assert!(appended.is_some(), "the batch is complete");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_has_the_keys_and_the_sizes_of_the_real_one() {
        let dir = crate::data::scratch_dir();
        write(dir.path(), 400).expect("a log");

        let mut loaded = redrive::replay(dir.path()).expect("a log directory").run_offsets().expect("a load");
        let (map, stats) = loaded.partitions.remove(0).result.expect("a map");
        assert_eq!(map.counts().offsets, 240);
        assert_eq!(stats.records, 96_000);
        assert_eq!(stats.bytes / stats.records, 89);
        assert!((98..=108).contains(&(stats.records / stats.batches)), "{stats:?}");
    }
}
