//! Catches a [premature](super::elections) answer that the leader epochs do not show.
//!
//! A broker that restarts after a crash, before it has been fenced, first loads at its old epoch. It is then fenced and
//! elected again, which takes two epochs like a clean restart. A gate therefore asks a coordinator that has just become
//! ready for the last commit in its log. An older answer proves that it is still loading.
//!
//! The check is made for a partition of over 5 MiB. It needs further ACLs, and misses a group whose offset has not
//! changed. A gate that cannot make it says so.

use std::num::NonZero;

use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use kafka_protocol::messages::{GroupId, OffsetFetchRequest};
use redrive::batch::{BatchFrame, ControlRecord, ControlRecordType, Decompressor, Limits};
use redrive::offsets_log::{Key, OffsetCommit};
use redrive::transaction_log::partition_for;
use redrive::types::ProducerId;

use crate::cluster::{Broker, topic_name};
use crate::diagnosis::question::{FETCH_BYTES, NewestBatches, newest_batches};

/// Follows the name of a partition that lacks its last commit.
pub(super) const MISSING_WARNING: &str = "answers without the last commit in its log, so it still loads, and consumers \
    can get missing or old offsets; `redrive profile --broker-log` shows for how long";
/// The number of records in which to look for a commit.
const RECORDS: u64 = 1000;

#[derive(PartialEq, Eq)]
struct CommitKey {
    group: String,
    topic: String,
    partition: i32,
}

struct LoggedCommit {
    key: CommitKey,
    offset: i64,
    /// The producer whose open transaction has this commit.
    pending_for: Option<ProducerId>,
}

/// Whether the coordinator of one of so many `partitions` lacks the last commit in its log, or `None` if that is unknown.
/// It needs READ on `__consumer_offsets`, and DESCRIBE on that commit's group and topic.
pub(super) fn is_missing(leader: &mut Broker<'_>, partition: i32, partitions: NonZero<u32>) -> Option<bool> {
    let commits = newest_batches(leader, partition, RECORDS).and_then(|newest| live_commits(&newest));
    // A group in the wrong partition is served by another coordinator.
    let is_served = |commit: &LoggedCommit| {
        commit.pending_for.is_none() && partition_for(commit.key.group.as_bytes(), partitions) == partition
    };
    let last = commits?.into_iter().rfind(is_served)?;
    // A reset or a deletion since the fetch gives a lower offset too. The next poll then finds its record.
    served_offset(leader, last.key).map(|offset| offset < last.offset)
}

/// The commits that no tombstone or abort has removed, oldest first. Returns `None` unless the log's end was read.
fn live_commits(newest: &NewestBatches) -> Option<Vec<LoggedCommit>> {
    let limits = Limits::default().with_decompressed_bytes_max(FETCH_BYTES as usize);
    let mut decompressor = Decompressor::new();
    let mut commits = Vec::<LoggedCommit>::new();
    let mut bytes = &newest.bytes[..];
    for _ in 0..RECORDS {
        let (batch, rest) = BatchFrame::parse(bytes).ok()?;
        bytes = rest;
        let producer = batch.is_transactional().then(|| batch.producer_id());
        for record in batch.verify().ok()?.records(&mut decompressor, &limits).ok()? {
            let record = record.ok()?;
            if batch.is_control() {
                end_transaction(&mut commits, batch.producer_id(), ControlRecord::parse(&record).ok()?.kind);
                continue;
            }
            let Some(key) = record.key.and_then(commit_key) else { continue };
            match record.value {
                Some(value) => {
                    let offset = OffsetCommit::parse(value).ok()?.offset;
                    commits.push(LoggedCommit { key, offset, pending_for: producer });
                }
                None => commits.retain(|commit| commit.key != key),
            }
        }
        if batch.last_offset().next().0 >= newest.end {
            return Some(commits);
        }
    }
    None
}

fn commit_key(bytes: &[u8]) -> Option<CommitKey> {
    let Ok(Key::Offset(key)) = Key::parse(bytes) else { return None };
    let text = |name: &[u8]| String::from_utf8(name.to_vec()).ok();
    Some(CommitKey { group: text(key.group)?, topic: text(key.topic)?, partition: key.partition })
}

fn end_transaction(commits: &mut Vec<LoggedCommit>, producer: ProducerId, marker: ControlRecordType) {
    commits.retain_mut(|commit| {
        let is_ended = commit.pending_for.take_if(|pending| *pending == producer).is_some();
        !is_ended || marker == ControlRecordType::Commit
    });
}

/// The offset that a consumer gets, which is -1 if there is none. Returns `None` after any error.
fn served_offset(coordinator: &mut Broker<'_>, key: CommitKey) -> Option<i64> {
    let topic = OffsetFetchRequestTopics::default()
        .with_name(topic_name(&key.topic))
        .with_partition_indexes(vec![key.partition]);
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(GroupId(key.group.into()))
        .with_topics(Some(vec![topic]));
    let response = coordinator.call(&OffsetFetchRequest::default().with_groups(vec![group]), 8..=9).ok()?;
    coordinator.throttle(response.throttle_time_ms);

    let group = response.groups.first().filter(|group| group.error_code == 0)?;
    let partition = group.topics.first()?.partitions.first()?;
    (partition.error_code == 0).then_some(partition.committed_offset)
}
