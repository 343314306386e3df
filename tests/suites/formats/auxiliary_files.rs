//! Index files, producer snapshots and small text files, checked against vectors from Kafka's own classes.

use redrive::internals::index::{
    AbortedTransaction, OffsetIndex, OffsetIndexEntry, TimeIndex, TimeIndexEntry, TransactionIndex,
};
use redrive::internals::{OffsetCheckpoint, PartitionMetadata};
use redrive::log_dir::files::LeaderEpochCheckpoint;
use redrive::producer_state::{ProducerEntry, ProducerSnapshot};
use redrive::types::{Offset, ProducerId};
use redrive_tests::vectors;
use serde_json::{Value, json};

use crate::support::{bytes_of, text};

fn base_offset(vector: &Value) -> Offset {
    Offset(vector["base_offset"].as_i64().expect("base_offset"))
}

#[test]
fn an_offset_index_round_trips_and_ignores_preallocation() {
    let vector = &vectors::group("indexes")["offset_index"];
    let base = base_offset(vector);
    let file = bytes_of(vector);
    let index = OffsetIndex::new(base, &file);
    assert_eq!(index.check(), Ok(()));

    let shown: Vec<_> = index.entries_as_kafka_tool().collect();
    let entries: Vec<_> = shown.iter().map(|entry| json!([entry.offset.0, entry.position])).collect();
    assert_eq!(json!(entries), vector["entries"]);

    let last_position = 17_000;
    assert!(index.entries_used(last_position + 1).eq(shown.iter().copied()));
    assert_eq!(index.entries_used(last_position).count(), 2, "the last one points past the end of the log");

    let mut written = Vec::new();
    for entry in &shown {
        entry.encode(base, &mut written).expect("fits");
    }
    assert_eq!(written, file);

    // As a broker preallocates it.
    written.resize(1000, 0);
    let padded = OffsetIndex::new(base, &written);
    assert!(padded.entries_used(u64::MAX).eq(shown.iter().copied()));
    assert!(padded.entries_as_kafka_tool().eq(shown.iter().copied()));
}

#[test]
fn a_time_index_round_trips_and_ignores_preallocation() {
    let vector = &vectors::group("indexes")["time_index"];
    let base = base_offset(vector);
    let file = bytes_of(vector);
    let index = TimeIndex::new(base, &file);
    assert_eq!(index.check(), Ok(()));

    let shown: Vec<_> = index.entries_as_kafka_tool().collect();
    let entries: Vec<_> = shown.iter().map(|entry| json!([entry.timestamp, entry.offset.0])).collect();
    assert_eq!(json!(entries), vector["entries"]);
    assert!(index.entries_used().eq(shown.iter().copied()));

    let mut written = Vec::new();
    for entry in &shown {
        entry.encode(base, &mut written).expect("fits");
    }
    assert_eq!(written, file);

    written.resize(996, 0);
    let padded = TimeIndex::new(base, &written);
    assert!(padded.entries_used().eq(shown.iter().copied()));
    assert!(padded.entries_as_kafka_tool().eq(shown.iter().copied()));
    assert!(padded.check().is_err(), "Kafka's check rejects padding");
}

#[test]
fn transaction_index_entries_round_trip() {
    for vector in vectors::list("txn_index_entries") {
        let file = bytes_of(vector);
        let index = TransactionIndex::new(Offset(0), &file);
        assert_eq!(index.check(), Ok(()));
        assert_eq!(index.trailing_bytes(), 0);

        let entries: Vec<_> = index.entries().collect();
        let [Ok(entry)] = entries[..] else { panic!("{entries:?}") };
        let AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset } = entry;
        let decoded = json!({
            "version": 0,
            "producer_id": producer_id.0,
            "first_offset": first_offset.0,
            "last_offset": last_offset.0,
            "last_stable_offset": last_stable_offset.0,
        });
        assert_eq!(decoded, vector["decoded"]);

        let mut written = Vec::new();
        entry.encode(&mut written);
        assert_eq!(written, file);
    }
}

/// A snapshot's entry in the vectors' format.
fn entry_json(entry: &ProducerEntry) -> Value {
    let (last_sequence, last_offset, offset_delta) = entry
        .last_batch
        .map_or((-1, -1, 0), |batch| (batch.last_sequence, batch.last_offset.0, batch.offset_delta));
    json!({
        "producer_id": entry.producer_id.0,
        "producer_epoch": entry.producer_epoch,
        "last_sequence": last_sequence,
        "last_offset": last_offset,
        "offset_delta": offset_delta,
        "timestamp": entry.last_timestamp,
        "coordinator_epoch": entry.coordinator_epoch,
        "current_txn_first_offset": entry.current_txn_first_offset.map_or(-1, |offset| offset.0),
    })
}

#[test]
fn producer_snapshots_round_trip() {
    for vector in vectors::list("producer_snapshots") {
        let file = bytes_of(vector);
        let snapshot = ProducerSnapshot::parse(&file).expect("a valid snapshot");
        let entries: Vec<_> = snapshot.entries.iter().map(entry_json).collect();
        assert_eq!(json!(entries), vector["decoded"]["entries"]);
        assert_eq!(snapshot.encode().expect("few entries"), file);
        assert_eq!(snapshot.repeated_producer_id(), None);
    }

    // The last batch of one producer has sequences that wrap around.
    let three =
        ProducerSnapshot::parse(&bytes_of(vectors::named("producer_snapshots", "three"))).expect("valid");
    let wrapped =
        three.entries.iter().find(|entry| entry.producer_id == ProducerId(4000)).expect("producer 4000");
    assert_eq!(wrapped.last_batch.map(|batch| batch.first_sequence()), Some(2_147_483_646));
}

#[test]
fn corrupt_producer_snapshots_are_refused() {
    for vector in vectors::list("producer_snapshots_invalid") {
        assert_eq!(vector["kafka_result"], "CorruptSnapshotException");
        assert!(ProducerSnapshot::parse(&bytes_of(vector)).is_err(), "{}", vector["name"]);
    }
}

#[test]
fn checkpoint_and_metadata_files_round_trip() {
    let file = |name: &str| vectors::named("text_files", name);

    let vector = file("replication-offset-checkpoint");
    let checkpoint = OffsetCheckpoint::parse(text(vector, "text").as_bytes()).expect("readable");
    let entries: Vec<_> =
        checkpoint.entries.iter().map(|(at, offset)| json!([at.topic, at.partition, offset.0])).collect();
    assert_eq!(json!(entries), vector["entries"]);
    assert_eq!(checkpoint.encode(), text(vector, "text"));

    let vector = file("leader-epoch-checkpoint");
    let checkpoint = LeaderEpochCheckpoint::parse(text(vector, "text").as_bytes()).expect("readable");
    let entries: Vec<_> =
        checkpoint.entries.iter().map(|entry| json!([entry.epoch, entry.start_offset.0])).collect();
    assert_eq!(json!(entries), vector["entries"]);
    assert_eq!(checkpoint.encode(), text(vector, "text"));

    let vector = file("partition.metadata");
    let metadata = PartitionMetadata::parse(text(vector, "text").as_bytes()).expect("readable");
    assert_eq!(vectors::to_hex(&metadata.topic_id.0), text(vector, "topic_id_hex"));
    assert_eq!(metadata.encode(), text(vector, "text"));

    assert_eq!(vectors::list("text_files").len(), 3, "an untested kind of file was added");
}

#[test]
fn unusual_text_files_are_read_or_refused_as_in_kafka() {
    const REFUSED: &str = "refused";
    for vector in vectors::list("text_files_read") {
        let file = text(vector, "text").as_bytes();
        let result = match text(vector, "kind") {
            "offset_checkpoint" => OffsetCheckpoint::parse(file).ok().map(|checkpoint| {
                let entries: Vec<_> =
                    checkpoint.entries.iter().map(|(at, offset)| format!("{at}={offset}")).collect();
                format!("{{{}}}", entries.join(", "))
            }),
            "partition_metadata" => PartitionMetadata::parse(file).ok().map(|metadata| {
                let PartitionMetadata { version, topic_id } = metadata;
                format!("PartitionMetadata[version={version}, topicId={topic_id}]")
            }),
            other => panic!("{other}"),
        };

        let kafka = match text(vector, "kafka_result") {
            // Kafka accepts any labels; redrive refuses wrong ones.
            _ if text(vector, "text").starts_with("foo:") => REFUSED,
            result if result.contains("Exception") => REFUSED,
            result => result,
        };
        assert_eq!(result.as_deref().unwrap_or(REFUSED), kafka, "{vector}");
    }
}

/// Formats the engine's reading of a file as `kafka-dump-log` does.
fn dump(name: &str, base: Offset, file: &[u8]) -> Option<String> {
    let lines: Vec<String> = match name.split_once('.')?.1 {
        "index" => OffsetIndex::new(base, file)
            .entries_as_kafka_tool()
            .map(|OffsetIndexEntry { offset, position }| format!("offset: {offset} position: {position}"))
            .collect(),
        "timeindex" => TimeIndex::new(base, file)
            .entries_as_kafka_tool()
            .map(|TimeIndexEntry { timestamp, offset }| format!("timestamp: {timestamp} offset: {offset}"))
            .collect(),
        "txnindex" => TransactionIndex::new(base, file)
            .entries()
            .map(|entry| entry.expect("version 0"))
            .map(|entry| {
                format!(
                    "version: 0 producerId: {} firstOffset: {} lastOffset: {} lastStableOffset: {}",
                    entry.producer_id, entry.first_offset, entry.last_offset, entry.last_stable_offset
                )
            })
            .collect(),
        "snapshot" => {
            ProducerSnapshot::parse(file).expect("valid").entries.iter().map(snapshot_line).collect()
        }
        _ => return None,
    };
    Some(format!("Dumping {name}\n{}", lines.iter().map(|line| format!("{line}\n")).collect::<String>()))
}

fn snapshot_line(entry: &ProducerEntry) -> String {
    let open = match entry.current_txn_first_offset {
        Some(offset) => format!("OptionalLong[{offset}]"),
        None => "OptionalLong.empty".to_owned(),
    };
    let batch = entry.last_batch.map(|batch| {
        format!(
            " firstSequence: {} lastSequence: {} lastOffset: {} offsetDelta: {} timestamp: {}",
            batch.first_sequence(),
            batch.last_sequence,
            batch.last_offset,
            batch.offset_delta,
            entry.last_timestamp
        )
    });
    format!(
        "producerId: {} producerEpoch: {} coordinatorEpoch: {} currentTxnFirstOffset: {open} lastTimestamp: {}{}",
        entry.producer_id,
        entry.producer_epoch,
        entry.coordinator_epoch,
        entry.last_timestamp,
        batch.unwrap_or_default()
    )
}

#[test]
fn indexes_and_snapshots_have_the_entries_that_kafka_dump_log_prints() {
    let golden = vectors::group("golden_log_dir");
    let mut compared = 0;
    for run in golden["dumps"].as_array().expect("dumps") {
        let name = text(run, "file");
        let file = vectors::bytes(&golden["closed"], name).expect("the dumped file");
        let base = Offset(name[..20].parse().expect("base offset"));
        if let Some(shown) = dump(name, base, &file) {
            assert_eq!(shown, text(run, "stdout"));
            compared += 1;
        }
    }
    assert_eq!(compared, 8);
}
