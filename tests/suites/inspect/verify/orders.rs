//! Small, valid versions of the partition `orders-0`, and encoders of its files.
//!
//! Checkpoint files are written as text: the version, the number of entries, and a line for each entry. That line is
//! `topic partition offset`, or `epoch start_offset` in [`EPOCHS`].

use redrive_tests::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};

use super::root::Root;

pub(super) const LOG: &str = "orders-0/00000000000000000000.log";
pub(super) const INDEX: &str = "orders-0/00000000000000000000.index";
pub(super) const TIME_INDEX: &str = "orders-0/00000000000000000000.timeindex";
pub(super) const SNAPSHOT: &str = "orders-0/00000000000000000004.snapshot";
pub(super) const EPOCHS: &str = "orders-0/leader-epoch-checkpoint";
pub(super) const TXN_INDEX: &str = "orders-0/00000000000000000000.txnindex";
pub(super) const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
pub(super) const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";

/// The coordinator epoch of every marker.
pub(super) const COORDINATOR_EPOCH: i32 = 3;
/// The timestamp of every record.
pub(super) const TIME: i64 = 1_700_000_000_000;

/// A transactional batch that starts at sequence 0.
pub(super) fn data(base_offset: i64, producer_id: i64, records: i32) -> BatchSpec {
    BatchSpec {
        base_offset,
        attributes: TRANSACTIONAL,
        producer_id,
        producer_epoch: 0,
        base_sequence: 0,
        records: (0..records)
            .map(|delta| RecordSpec::new(delta, b"k".to_vec(), Some(b"v".to_vec())))
            .collect(),
        ..BatchSpec::default()
    }
}

pub(super) fn commit(offset: i64, producer_id: i64) -> BatchSpec {
    BatchSpec::marker(offset, producer_id, 0, true, COORDINATOR_EPOCH)
}

pub(super) fn abort(offset: i64, producer_id: i64) -> BatchSpec {
    BatchSpec::marker(offset, producer_id, 0, false, COORDINATOR_EPOCH)
}

/// A transaction of two records by producer 7 and its marker at offset 2; an open one by producer 8 at offset 3.
pub(super) fn batches() -> [BatchSpec; 3] {
    [data(0, 7, 2), commit(2, 7), data(3, 8, 1)]
}

pub(super) fn log(batches: &[BatchSpec]) -> Vec<u8> {
    batches.iter().flat_map(BatchSpec::encode).collect()
}

/// An entry of a producer snapshot. As in the file, -1 means that a value is unknown.
#[derive(Clone, Copy)]
pub(super) struct Producer {
    pub(super) id: i64,
    pub(super) epoch: i16,
    pub(super) last_sequence: i32,
    pub(super) last_offset: i64,
    pub(super) offset_delta: i32,
    pub(super) timestamp: i64,
    pub(super) coordinator_epoch: i32,
    /// The first offset of its open transaction.
    pub(super) open_from: Option<i64>,
}

impl Producer {
    /// A producer that has written one record, at `offset`, and has no open transaction.
    pub(super) const fn idle(id: i64, offset: i64) -> Self {
        Self {
            id,
            epoch: 0,
            last_sequence: 0,
            last_offset: offset,
            offset_delta: 0,
            timestamp: TIME,
            coordinator_epoch: -1,
            open_from: None,
        }
    }

    /// A producer whose one record, at `offset`, has opened a transaction.
    pub(super) const fn open(id: i64, offset: i64) -> Self {
        Self { open_from: Some(offset), ..Self::idle(id, offset) }
    }
}

/// The producers after [`batches`].
pub(super) const PRODUCERS: [Producer; 2] = [
    Producer {
        last_sequence: 1,
        offset_delta: 1,
        coordinator_epoch: COORDINATOR_EPOCH,
        ..Producer::idle(7, 1)
    },
    Producer::open(8, 3),
];

pub(super) fn snapshot(producers: &[Producer]) -> Vec<u8> {
    let mut body = (producers.len() as i32).to_be_bytes().to_vec();
    for producer in producers {
        body.extend(producer.id.to_be_bytes());
        body.extend(producer.epoch.to_be_bytes());
        body.extend(producer.last_sequence.to_be_bytes());
        body.extend(producer.last_offset.to_be_bytes());
        body.extend(producer.offset_delta.to_be_bytes());
        body.extend(producer.timestamp.to_be_bytes());
        body.extend(producer.coordinator_epoch.to_be_bytes());
        body.extend(producer.open_from.unwrap_or(-1).to_be_bytes());
    }

    let version = 1_i16.to_be_bytes();
    [&version[..], &crc32c::crc32c(&body).to_be_bytes(), &body].concat()
}

/// An offset index. Each entry is a relative offset and a byte position.
pub(super) fn index(entries: &[(i32, i32)]) -> Vec<u8> {
    entries
        .iter()
        .flat_map(|(offset, position)| [offset.to_be_bytes(), position.to_be_bytes()].concat())
        .collect()
}

/// A time index. Each entry is a timestamp and a relative offset.
pub(super) fn time_index(entries: &[(i64, i32)]) -> Vec<u8> {
    entries
        .iter()
        .flat_map(|(timestamp, offset)| [&timestamp.to_be_bytes()[..], &offset.to_be_bytes()].concat())
        .collect()
}

/// Byte positions of the second and the third batch.
pub(super) fn positions() -> (i32, i32) {
    let [first, second, _] = batches().map(|batch| batch.encode().len() as i32);
    (first, first + second)
}

/// A cleanly shut down directory with [`batches`] and the files that describe them. It has no findings.
pub(super) fn small() -> Root {
    let (second, third) = positions();
    Root::default()
        .clean()
        .file(LOG, log(&batches()))
        .file(INDEX, index(&[(2, second), (3, third)]))
        .file(TIME_INDEX, time_index(&[(TIME, 1)]))
        .file(SNAPSHOT, snapshot(&PRODUCERS))
        .file(EPOCHS, *b"0\n1\n0 0\n")
        .file(RECOVERY_POINTS, *b"0\n1\norders 0 4\n")
        .file(HIGH_WATERMARKS, *b"0\n1\norders 0 4\n")
}

/// An entry of a transaction index, with the transaction's first offset, its marker's, and the last stable offset after it.
#[derive(Clone, Copy)]
pub(super) struct Aborted {
    pub(super) producer: i64,
    pub(super) first: i64,
    pub(super) marker: i64,
    pub(super) stable: i64,
}

/// Producer 7 aborts offsets 0 to 2 and 6 to 7; producer 8 commits 3 to 4, producer 9 leaves 5 open.
pub(super) const ABORTED: [Aborted; 2] = [
    Aborted { producer: 7, first: 0, marker: 2, stable: 3 },
    Aborted { producer: 7, first: 6, marker: 7, stable: 5 },
];

pub(super) fn txn_index(entries: &[Aborted]) -> Vec<u8> {
    let version = 0_i16.to_be_bytes();
    let entry = |entry: &Aborted| {
        let fields = [entry.producer, entry.first, entry.marker, entry.stable].map(i64::to_be_bytes);
        [&version[..], fields.as_flattened()].concat()
    };
    entries.iter().flat_map(entry).collect()
}

/// A cleanly shut down directory with the log that [`ABORTED`] describes, and this transaction index, if any.
pub(super) fn with_aborts(index: Option<Vec<u8>>) -> Root {
    let batches =
        [data(0, 7, 2), abort(2, 7), data(3, 8, 1), commit(4, 8), data(5, 9, 1), data(6, 7, 1), abort(7, 7)];
    let root = Root::default().clean().file(LOG, log(&batches)).file(INDEX, *b"").file(TIME_INDEX, *b"");
    match index {
        Some(index) => root.file(TXN_INDEX, index),
        None => root,
    }
}
