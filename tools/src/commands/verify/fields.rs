//! The JSON fields that are specific to each kind of finding.

use redrive::internals::verify::FindingKind as Kind;
use serde_json::{Value, json};

use crate::output::json::path_text;

pub(super) fn fields(kind: &Kind) -> Value {
    match kind {
        Kind::Crc(mismatch) => {
            json!({ "stored": mismatch.stored, "computed": mismatch.computed })
        }
        Kind::TornTail { bytes, .. }
        | Kind::LongerThanData { bytes, .. }
        | Kind::PayloadOfNoRecords { bytes }
        | Kind::SegmentTooLarge { bytes }
        | Kind::Preallocated { bytes }
        | Kind::Padding { bytes } => json!({ "bytes": bytes }),
        Kind::HeaderField { field, value } => json!({ "field": field, "value": value }),
        Kind::OffsetGoesBack { expected, found } => {
            json!({ "expected": expected.0, "found": found.0 })
        }
        Kind::BelowBase { base, found } | Kind::OutOfReach { base, found } => {
            json!({ "baseOffset": base.0, "found": found.0 })
        }
        Kind::RecordBeyondBatch { last, found } => {
            json!({ "lastOffset": last.0, "found": found.0 })
        }
        Kind::MaxTimestamp { header, records } => {
            json!({ "header": header, "records": records })
        }
        Kind::EndsBelowLogStart { end, start } => {
            json!({ "logEndOffset": end.0, "logStartOffset": start.0 })
        }
        Kind::EpochGoesBack { last, found } => json!({ "last": last, "found": found }),
        Kind::EpochMismatch { batch, checkpoint } => {
            json!({ "batch": batch, "checkpoint": checkpoint })
        }
        Kind::EpochsNotRising { dropped } => json!({ "dropped": dropped }),
        Kind::EpochBeyondLog { epoch, found, end } => {
            json!({ "epoch": epoch, "startOffset": found.0, "logEndOffset": end.0 })
        }
        Kind::IndexSize { bytes, entry_bytes } => {
            json!({ "bytes": bytes, "entryBytes": entry_bytes })
        }
        Kind::IndexEntryFalse { position, found } => {
            json!({ "logPosition": position, "found": found.map(|offset| offset.0) })
        }
        Kind::IndexEntryEarly { position, found } => {
            json!({ "logPosition": position, "found": found.0 })
        }
        Kind::IndexBeyondLog { data_end, end } => {
            json!({ "logBytes": data_end, "logEndOffset": end.0 })
        }
        Kind::TimeIndexIncomplete { timestamp } | Kind::FutureTimestamp { timestamp } => {
            json!({ "timestamp": timestamp })
        }
        Kind::TimeEntryFalse { timestamp, found } => {
            json!({ "timestamp": timestamp, "found": found })
        }
        Kind::TimeEntryInside { last } => json!({ "lastOffset": last.0 }),
        Kind::MissingIndexes { count, suffix } => {
            json!({ "count": count, "suffix": suffix })
        }
        Kind::MissingTransactionIndex { count } => json!({ "count": count }),
        Kind::AbortedTransactionMissing { producer_id, first_offset }
        | Kind::AbortedTransactionFalse { producer_id, first_offset }
        | Kind::OpenTransactionMissing { producer_id, first_offset } => {
            json!({ "producerId": producer_id.0, "firstOffset": first_offset.0 })
        }
        Kind::StableOffsetTooLarge { index, log } | Kind::StableOffsetTooSmall { index, log } => {
            json!({ "index": index.0, "log": log.0 })
        }
        Kind::TransactionIndexVersion(version) => json!({ "version": version }),
        Kind::RepeatedProducer(producer_id) => json!({ "producerId": producer_id.0 }),
        Kind::SnapshotBeyondLog { end } => json!({ "logEndOffset": end.0 }),
        Kind::SnapshotInsideBatch { first, last } => {
            json!({ "firstOffset": first.0, "lastOffset": last.0 })
        }
        Kind::SnapshotEntry { producer_id, field, value } => {
            json!({ "producerId": producer_id.0, "field": field, "value": value })
        }
        Kind::SnapshotDiffers { producer_id, field, snapshot, log } => {
            json!({ "producerId": producer_id.0, "field": field, "snapshot": snapshot, "log": log })
        }
        Kind::ProducerNotInLog { producer_id, last_offset } => {
            json!({ "producerId": producer_id.0, "lastOffset": last_offset.map(|offset| offset.0) })
        }
        Kind::ProducersMissing { count } => json!({ "count": count }),
        Kind::RepeatedPartition(partition) => json!({ "topicPartition": partition.to_string() }),
        Kind::CheckpointBeyondLog { partition, found, end } => {
            json!({ "topicPartition": partition.to_string(), "found": found.0, "logEndOffset": end.0 })
        }
        Kind::NegativeOffset { partition, found } => {
            json!({ "topicPartition": partition.to_string(), "found": found })
        }
        Kind::DuplicatePartition { other } => json!({ "other": path_text(other.as_os_str()) }),
        Kind::MissingRecords { offsets, evidence } => json!({
            "startOffset": offsets.start.0,
            "endOffset": offsets.end.0,
            "evidence": path_text(evidence.as_os_str()),
        }),
        Kind::MisplacedGroup { group, expected, partition_count } => {
            json!({ "group": group, "expectedPartition": expected, "partitionCount": partition_count })
        }
        Kind::CommitBeyondLog { group, committed, end } => {
            json!({ "group": group, "found": committed.0, "logEndOffset": end.0 })
        }
        Kind::UnknownVersion(version) => json!({ "version": version }),
        Kind::MissingMetadataSnapshot { log_start } => json!({ "logStartOffset": log_start.0 }),
        Kind::DuplicateSegment { original } => json!({ "other": path_text(original.as_os_str()) }),
        Kind::UncertainEnd { end, closed_at } => json!({ "logEndOffset": end.0, "found": closed_at.0 }),
        _ => json!({}),
    }
}
