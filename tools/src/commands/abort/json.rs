//! Prints the result of `redrive abort` as one JSON object, for an abort as well as for a refusal.

use std::io::{self, Write};

use redrive::log_dir::PartitionDir;
use redrive::types::TopicPartition;
use serde::Serialize;

use super::aborted::Aborted;
use super::refusal::Refusal;
use crate::output::json::{path_text, write_line};
use crate::output::row::Id;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct AbortDocument<'a> {
    #[serde(flatten)]
    outcome: AbortOutcomeJson<'a>,
    dry_run: bool,
    path: String,
    topic: &'a str,
    partition: i32,
}

#[derive(Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "camelCase")]
enum AbortOutcomeJson<'a> {
    Aborted(Box<AbortedJson<'a>>),
    Refused { kind: &'static str, message: String },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct AbortedJson<'a> {
    producer_id: i64,
    producer_epoch: i16,
    coordinator_epoch: i32,
    start_offset: i64,
    last_timestamp: i64,
    #[serde(flatten)]
    id: Option<Id<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_status: Option<&'static str>,
    reason: &'a str,
    replicas: Option<&'a [i32]>,
    /// The marker's offset.
    offset: i64,
    leader_epoch: i32,
    segment: String,
    last_stable_offset_before: i64,
    last_stable_offset: i64,
    log_end_offset: i64,
    open_transactions: usize,
}

impl<'a> From<&'a Aborted> for AbortedJson<'a> {
    fn from(aborted: &'a Aborted) -> Self {
        let Aborted { transaction, why, replicas, marker, offset, leader_epoch, segment, .. } = aborted;
        let Aborted { before, after, open, .. } = aborted;
        Self {
            producer_id: marker.producer_id.0,
            producer_epoch: marker.producer_epoch,
            coordinator_epoch: marker.end.coordinator_epoch,
            start_offset: transaction.first_offset.0,
            last_timestamp: transaction.last_timestamp,
            id: why.owner.as_ref().map(|owner| Id::new(&owner.id)),
            transaction_status: why.owner.as_ref().map(|owner| owner.metadata.state.name()),
            reason: &why.reason,
            replicas: replicas.as_deref(),
            offset: offset.0,
            leader_epoch: *leader_epoch,
            segment: path_text(segment.as_os_str()),
            last_stable_offset_before: before.last_stable_offset.0,
            last_stable_offset: after.last_stable_offset.0,
            log_end_offset: after.log_end_offset.0,
            open_transactions: open.len(),
        }
    }
}

/// Writes the object, on one line.
pub(super) fn write(
    out: &mut dyn Write,
    partition: &PartitionDir,
    dry_run: bool,
    result: Result<&Aborted, &Refusal>,
) -> io::Result<()> {
    let TopicPartition { topic, partition: number } = &partition.topic_partition;
    let document = AbortDocument {
        outcome: match result {
            Ok(aborted) => AbortOutcomeJson::Aborted(Box::new(aborted.into())),
            Err(refusal) => AbortOutcomeJson::Refused { kind: refusal.kind(), message: refusal.to_string() },
        },
        dry_run,
        path: path_text(partition.path.as_os_str()),
        topic,
        partition: *number,
    };
    write_line(out, &document)
}
