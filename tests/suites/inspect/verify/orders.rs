//! Small, valid versions of the partition `orders-0`, and encoders of its files.

use redrive_tests::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};

use super::root::Root;

pub(super) const LOG: &str = "orders-0/00000000000000000000.log";
pub(super) const INDEX: &str = "orders-0/00000000000000000000.index";
pub(super) const TIME_INDEX: &str = "orders-0/00000000000000000000.timeindex";
pub(super) const SNAPSHOT: &str = "orders-0/00000000000000000004.snapshot";
pub(super) const EPOCHS: &str = "orders-0/leader-epoch-checkpoint";
pub(super) const TIME: i64 = 1_700_000_000_000;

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

/// A transaction of two records by producer 7 and its marker at offset 2; an open one by producer 8 at offset 3.
pub(super) fn batches() -> [BatchSpec; 3] {
    [data(0, 7, 2), BatchSpec::marker(2, 7, 0, true, 3), data(3, 8, 1)]
}

pub(super) fn log(batches: &[BatchSpec]) -> Vec<u8> {
    batches.iter().flat_map(BatchSpec::encode).collect()
}

/// Producer, epoch, last sequence, last offset, delta, timestamp, coordinator epoch, first offset of the transaction.
pub(super) type Producer = (i64, i16, i32, i64, i32, i64, i32, i64);

pub(super) const PRODUCERS: [Producer; 2] = [(7, 0, 1, 1, 1, TIME, 3, -1), (8, 0, 0, 3, 0, TIME, -1, 3)];

pub(super) fn snapshot(producers: &[Producer]) -> Vec<u8> {
    let mut body = (producers.len() as i32).to_be_bytes().to_vec();
    for (id, epoch, sequence, offset, delta, time, coordinator, first) in producers {
        body.extend(id.to_be_bytes());
        body.extend(epoch.to_be_bytes());
        body.extend(sequence.to_be_bytes());
        body.extend(offset.to_be_bytes());
        body.extend(delta.to_be_bytes());
        body.extend(time.to_be_bytes());
        body.extend(coordinator.to_be_bytes());
        body.extend(first.to_be_bytes());
    }
    [&[0, 1][..], &crc32c::crc32c(&body).to_be_bytes(), &body].concat()
}

pub(super) fn index(entries: &[(i32, i32)]) -> Vec<u8> {
    entries
        .iter()
        .flat_map(|(offset, position)| [offset.to_be_bytes(), position.to_be_bytes()].concat())
        .collect()
}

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

pub(super) fn small() -> Root {
    let (second, third) = positions();
    Root::default()
        .clean()
        .file(LOG, log(&batches()))
        .file(INDEX, index(&[(2, second), (3, third)]))
        .file(TIME_INDEX, time_index(&[(TIME, 1)]))
        .file(SNAPSHOT, snapshot(&PRODUCERS))
        .file(EPOCHS, *b"0\n1\n0 0\n")
        .file("recovery-point-offset-checkpoint", *b"0\n1\norders 0 4\n")
        .file("replication-offset-checkpoint", *b"0\n1\norders 0 4\n")
}

pub(super) const TXN_INDEX: &str = "orders-0/00000000000000000000.txnindex";

/// Producer, first offset, marker offset, last stable offset.
pub(super) type Aborted = (i64, i64, i64, i64);

/// Producer 7 aborts offsets 0 to 2 and 6 to 7; producer 8 commits 3 to 4, producer 9 leaves 5 open.
pub(super) const ABORTED: [Aborted; 2] = [(7, 0, 2, 3), (7, 6, 7, 5)];

pub(super) fn txn_index(entries: &[Aborted]) -> Vec<u8> {
    let entry = |&(producer, first, last, stable): &Aborted| {
        let fields = [producer, first, last, stable].map(i64::to_be_bytes);
        [&[0, 0][..], fields.as_flattened()].concat()
    };
    entries.iter().flat_map(entry).collect()
}

pub(super) fn with_aborts(index: Option<Vec<u8>>) -> Root {
    let batches = [
        data(0, 7, 2),
        BatchSpec::marker(2, 7, 0, false, 3),
        data(3, 8, 1),
        BatchSpec::marker(4, 8, 0, true, 3),
        data(5, 9, 1),
        data(6, 7, 1),
        BatchSpec::marker(7, 7, 0, false, 3),
    ];
    let root = Root::default().clean().file(LOG, log(&batches)).file(INDEX, *b"").file(TIME_INDEX, *b"");
    match index {
        Some(index) => root.file(TXN_INDEX, index),
        None => root,
    }
}
