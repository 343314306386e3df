//! The reference model of a table: a map that is filled from the descriptions of a log's batches, in order.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::Arc;

use redrive::internals::{TableCheckpoint, TableRecord, TableSettings, TableSnapshot};
use redrive::log::Log;
use redrive::{Isolation, Offset};
use redrive_tests::harness::log::{Fixture, follow};
use redrive_tests::logs::{BatchSpec, CONTROL, Codec, RecordSpec, TRANSACTIONAL, encode_record};

/// A record as a consumer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    offset: i64,
    timestamp: i64,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    size: usize,
}

impl Seen {
    pub(super) fn of(record: &TableRecord) -> Self {
        let consumed = record.consumed();
        assert_eq!(consumed.offset, record.offset());
        assert_eq!(consumed.key, Some(&*record.key()));
        assert_eq!(consumed.value, (!record.is_tombstone()).then_some(&*record.value()));
        let headers =
            consumed.headers().map(|header| (header.key.to_vec(), header.value.map(<[u8]>::to_vec)));
        Self {
            offset: consumed.offset.0,
            timestamp: consumed.timestamp,
            key: record.key().to_vec(),
            value: consumed.value.map(<[u8]>::to_vec),
            headers: headers.collect(),
            size: record.size(),
        }
    }
}

/// The model's version of `TableCounts`.
#[derive(Clone, Debug, Default)]
struct Counts {
    records: u64,
    tombstones: u64,
    keyless: u64,
    bytes: u64,
    aborted: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    latest: BTreeMap<Vec<u8>, Seen>,
    /// Keys of any batch that the table does not have.
    absent_keys: Vec<Vec<u8>>,
    counts: Counts,
}

/// How many of the largest records a summary is asked for.
const LARGEST_RECORDS: usize = 3;
/// The key of an abort marker: version 0 and type 0.
const ABORT_KEY: [u8; 4] = [0; 4];

/// Whether the next marker of a batch's producer aborts it.
fn is_aborted(batch: &BatchSpec, later: &[BatchSpec]) -> bool {
    let marker =
        later.iter().find(|other| other.attributes & CONTROL != 0 && other.producer_id == batch.producer_id);
    batch.attributes & TRANSACTIONAL != 0
        && marker.is_some_and(|marker| marker.records[0].key == Some(ABORT_KEY.to_vec()))
}

impl Model {
    /// The table of the log with these batches, as it is now.
    pub(super) fn of(batches: &[BatchSpec], log: &Log, isolation: Isolation) -> Self {
        let is_committed = isolation == Isolation::ReadCommitted;
        let end = if is_committed { log.last_stable_offset() } else { log.high_watermark() };

        let mut model = Self::default();
        for (number, batch) in batches.iter().enumerate().filter(|(_, batch)| batch.attributes & CONTROL == 0)
        {
            let is_hidden = is_committed && is_aborted(batch, &batches[number..]);
            for record in &batch.records {
                model.absent_keys.extend(record.key.clone());
                let offset = batch.base_offset + i64::from(record.offset_delta);
                if offset < log.log_start_offset().0 || batch.last_offset() >= end.0 {
                    continue;
                }
                if is_hidden {
                    model.counts.aborted += 1;
                    continue;
                }

                let size = encode_record(record).len();
                model.counts.records += 1;
                model.counts.bytes += size as u64;
                let RecordSpec { key: Some(key), value, headers, timestamp_delta, .. } = record.clone()
                else {
                    model.counts.keyless += 1;
                    continue;
                };
                model.counts.tombstones += u64::from(value.is_none());
                let timestamp = batch.base_timestamp + timestamp_delta;
                model.latest.insert(key.clone(), Seen { offset, timestamp, key, value, headers, size });
            }
        }

        model.absent_keys.retain(|key| !model.latest.contains_key(key));
        model
    }

    /// Compares every answer of a table with the model's.
    #[track_caller]
    pub(super) fn check(&self, table: &TableSnapshot, what: &str) {
        self.check_lookups(table, what);

        let mut all: Vec<&Seen> = self.latest.values().collect();
        all.sort_by_key(|seen| seen.offset);
        let live: Vec<Seen> = all.iter().copied().filter(|seen| seen.value.is_some()).cloned().collect();
        let found: Vec<Seen> =
            table.records().expect(what).map(|record| Seen::of(&record.expect(what))).collect();
        assert_eq!(found, live, "{what}");
        assert_eq!(table.len().expect(what), live.len(), "{what}");

        // The changes from the middle on must end with the latest record of each key there, including tombstones.
        let from = all.get(all.len() / 2).map_or(0, |seen| seen.offset);
        let changes = table.changes(Offset(from)).expect(what).map(|record| Seen::of(&record.expect(what)));
        let changed: BTreeMap<Vec<u8>, Seen> = changes.map(|seen| (seen.key.clone(), seen)).collect();
        assert!(
            changed.values().eq(self.latest.values().filter(|seen| seen.offset >= from)),
            "{what}: changes"
        );

        self.check_summary(table, live, what);
    }

    #[track_caller]
    fn check_lookups(&self, table: &TableSnapshot, what: &str) {
        for (key, expected) in &self.latest {
            assert_eq!(table.get(key).expect(what).as_deref(), expected.value.as_deref(), "{what}: {key:?}");
        }

        // Whole records are compared for a sample of the keys.
        for (key, expected) in self.latest.iter().step_by(7) {
            assert_eq!(
                table.latest(key).expect(what).as_ref().map(Seen::of).as_ref(),
                Some(expected),
                "{what}"
            );
            assert_eq!(table.record(key).expect(what).is_some(), expected.value.is_some(), "{what}");
        }

        for key in &self.absent_keys {
            assert!(table.latest(key).expect(what).is_none(), "{what}: {key:?}");
        }
    }

    /// `live` has the latest records without the tombstones, in log order.
    #[track_caller]
    fn check_summary(&self, table: &TableSnapshot, mut live: Vec<Seen>, what: &str) {
        let summary = table.summary(LARGEST_RECORDS).expect(what);
        let counts = summary.counts;
        assert_eq!(counts.records, self.counts.records, "{what}");
        assert_eq!(counts.tombstones, self.counts.tombstones, "{what}");
        assert_eq!(counts.keyless_records, self.counts.keyless, "{what}");
        assert_eq!(counts.record_bytes, self.counts.bytes, "{what}");
        assert_eq!(counts.aborted_records, self.counts.aborted, "{what}");

        let sum = |size: fn(&Seen) -> usize| live.iter().map(size).sum::<usize>() as u64;
        assert_eq!(summary.live_keys, live.len() as u64, "{what}");
        assert_eq!(summary.live_bytes, sum(|seen| seen.size), "{what}");
        assert_eq!(summary.dead_bytes, self.counts.bytes - summary.live_bytes, "{what}");
        assert_eq!(summary.key_bytes, sum(|seen| seen.key.len()), "{what}");
        assert_eq!(summary.value_bytes, sum(|seen| seen.value.as_ref().map_or(0, Vec::len)), "{what}");

        live.sort_by_key(|seen| std::cmp::Reverse(seen.size));
        live.truncate(LARGEST_RECORDS);
        assert_eq!(summary.largest.iter().map(Seen::of).collect::<Vec<_>>(), live, "{what}");
    }
}

pub(super) fn settings(threads: usize) -> TableSettings {
    let mut settings = TableSettings::default();
    settings.threads = NonZero::new(threads).expect("a thread");
    settings
}

pub(super) fn key(number: i64) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

/// A batch with a record for each of some [`key`]s, whose value is its offset.
pub(super) fn keyed(base_offset: i64, codec: Codec, keys: impl IntoIterator<Item = i64>) -> BatchSpec {
    let record = |(number, delta)| {
        RecordSpec::new(delta, key(number), Some((base_offset + i64::from(delta)).to_string().into_bytes()))
    };
    BatchSpec {
        base_offset,
        codec,
        records: keys.into_iter().zip(0..).map(record).collect(),
        ..BatchSpec::default()
    }
}

/// The name of a table's checkpoint.
pub(super) const CHECKPOINT: &str = "redrive-table-checkpoint";

/// Writes a checkpoint of the log's table, and returns the settings that use it.
pub(super) fn checkpointed(dir: &Fixture, log: &Log) -> TableSettings {
    let checkpoint = TableCheckpoint { storage: Arc::clone(&dir.storage), path: dir.path(CHECKPOINT) };
    let mut settings = settings(1);
    let table = TableSnapshot::load(log, &settings).expect("a table");
    table.write_checkpoint(&checkpoint).expect("a checkpoint");
    settings.checkpoint = Some(checkpoint);
    settings
}

/// Appends batches, and replicates them.
pub(super) fn append(log: &Log, batches: &[BatchSpec]) {
    for batch in batches {
        follow(log, std::slice::from_ref(batch));
    }
    log.update_high_watermark(log.log_end_offset()).expect("a high watermark");
}
