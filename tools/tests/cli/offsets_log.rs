//! Builds partitions of `__consumer_offsets`.

use std::path::Path;

use redrive::Uuid;
use redrive::offsets_log::{ClassicGroup, ClassicMember, OffsetCommit, OffsetKey, encode_group_key};
use redrive_tests::logs::{BatchSpec, RecordSpec, SegmentFile, TRANSACTIONAL, write_partition};

use crate::common::COMMIT;

pub(crate) const HOUR_MS: i64 = 3_600_000;
pub(crate) const ORDERS_ID: Uuid = Uuid([1; 16]);

/// A log whose batches have the time `now_ms`, and whose commits are all for the topic `orders`.
pub(crate) struct OffsetsLog {
    pub(crate) now_ms: i64,
    /// The producer whose transaction the next commits belong to.
    pub(crate) producer_id: Option<i64>,
    /// The id of `orders` in the next commits.
    pub(crate) topic_id: Option<Uuid>,
    /// The log end offset.
    pub(crate) end: i64,
    pub(crate) segments: Vec<Vec<BatchSpec>>,
}

/// The key of a group's commit for a partition of `orders`.
pub(crate) fn key(group: &str, partition: i32) -> Vec<u8> {
    let mut key = Vec::new();
    OffsetKey { group: group.as_bytes(), topic: b"orders", partition }.encode(&mut key).unwrap();
    key
}

impl OffsetsLog {
    pub(crate) fn at(now_ms: i64) -> Self {
        Self { now_ms, producer_id: None, topic_id: None, end: 0, segments: vec![Vec::new()] }
    }

    /// Like [`Self::at`], with [`ORDERS_ID`] in its commits, as Kafka 4.4 writes them.
    pub(crate) fn with_topic_id(now_ms: i64) -> Self {
        Self { topic_id: Some(ORDERS_ID), ..Self::at(now_ms) }
    }

    /// Commits the first `partitions` partitions in one batch.
    pub(crate) fn commit(&mut self, group: &str, partitions: i32, offset: i64) -> &mut Self {
        let mut value = Vec::new();
        let topic_id = self.topic_id.map(|id| id.0);
        OffsetCommit { topic_id, ..OffsetCommit::new(offset, self.now_ms) }.encode(&mut value).unwrap();
        self.append((0..partitions).map(|partition| (key(group, partition), Some(value.clone()))))
    }

    /// Commits 10 partitions `times` times, once in each interval.
    pub(crate) fn commit_often(&mut self, group: &str, times: i64, interval_ms: i64) -> &mut Self {
        for offset in 0..times {
            self.commit(group, 10, offset).now_ms += interval_ms;
        }
        self
    }

    /// Appends tombstones for the first `partitions` partitions, in one batch.
    pub(crate) fn delete(&mut self, group: &str, partitions: i32) -> &mut Self {
        self.append((0..partitions).map(|partition| (key(group, partition), None)))
    }

    /// Gives a classic group a member.
    pub(crate) fn join(&mut self, group: &str) -> &mut Self {
        self.rebalance(group, vec![ClassicMember::default()])
    }

    /// Rebalances a group of six members `times` times, once every 5 s. Each record has 6 kB.
    pub(crate) fn rebalance_often(&mut self, group: &str, times: usize) -> &mut Self {
        let member = |number| ClassicMember {
            member_id: format!("member-{number}"),
            // Version 0, no topics, and the user data with its length.
            subscription: [&[0; 6][..], &1000_i32.to_be_bytes(), &[0; 1000]].concat(),
            ..ClassicMember::default()
        };
        for _ in 0..times {
            self.rebalance(group, (0..6).map(member).collect()).now_ms += 5000;
        }
        self
    }

    /// Leaves a classic group without members.
    pub(crate) fn leave(&mut self, group: &str) -> &mut Self {
        self.rebalance(group, Vec::new())
    }

    fn rebalance(&mut self, group: &str, members: Vec<ClassicMember>) -> &mut Self {
        let mut key = Vec::new();
        let mut value = Vec::new();
        encode_group_key(group.as_bytes(), &mut key).unwrap();
        let protocol_type = "consumer".to_owned();
        let protocol = members.first().map(|_| "range".to_owned());
        let classic = ClassicGroup {
            protocol_type,
            protocol,
            members,
            state_timestamp_ms: self.now_ms,
            ..ClassicGroup::default()
        };
        classic.encode(&mut value).unwrap();
        self.append([(key, Some(value))])
    }

    /// Commits the transaction of `producer_id`.
    pub(crate) fn end_transaction(&mut self) -> &mut Self {
        let marker = BatchSpec::marker(self.end, self.producer_id.take().unwrap(), 0, COMMIT, 0);
        self.push(marker)
    }

    /// Appends one batch of keys and values.
    pub(crate) fn append(
        &mut self,
        records: impl IntoIterator<Item = (Vec<u8>, Option<Vec<u8>>)>,
    ) -> &mut Self {
        let records =
            records.into_iter().zip(0..).map(|((key, value), delta)| RecordSpec::new(delta, key, value));
        let mut batch =
            BatchSpec { base_offset: self.end, records: records.collect(), ..BatchSpec::default() };
        if let Some(producer_id) = self.producer_id {
            batch = BatchSpec {
                attributes: TRANSACTIONAL,
                producer_id,
                producer_epoch: 0,
                base_sequence: 0,
                ..batch
            };
        }
        self.push(batch)
    }

    fn push(&mut self, batch: BatchSpec) -> &mut Self {
        self.end = batch.last_offset() + 1;
        let batch = BatchSpec { base_timestamp: self.now_ms, partition_leader_epoch: 0, ..batch };
        self.segments.last_mut().unwrap().push(batch);
        self
    }

    /// Starts a new segment.
    pub(crate) fn roll(&mut self) -> &mut Self {
        self.segments.push(Vec::new());
        self
    }

    pub(crate) fn write(&self, root: &Path, partition: i32) {
        let file = |batches: &Vec<BatchSpec>| SegmentFile {
            base_offset: batches.first().map_or(self.end, |first| first.base_offset),
            bytes: batches.iter().map(BatchSpec::encode).collect::<Vec<_>>().concat(),
        };
        let files: Vec<_> = self.segments.iter().map(file).collect();
        write_partition(&root.join(format!("__consumer_offsets-{partition}")), &files).unwrap();
    }
}
