//! A load is complete or refused.

use redrive::batch::Limits;
use redrive::internals::TableSnapshot;
use redrive::log::Log;
use redrive::replay::IoChoice;
use redrive::{Error, Isolation, Offset};
use redrive_tests::harness::log::{Fixture, NOW, every_batch, index_name, log_name, memory};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec, encode_record, reseal};

use super::model::{Model, append, keyed, settings};
use crate::support::HEADER_BYTES;

/// The batches of a sealed segment. The fast path starts at the second.
fn three(codec: Codec) -> [BatchSpec; 3] {
    [keyed(0, codec, 0..5), keyed(5, codec, 3..8), keyed(10, codec, 6..11)]
}

/// A log whose first segment has [`three`] batches, with these bytes for the second.
fn with_second(codec: Codec, second: &[u8]) -> (Fixture, Log) {
    let dir = memory().0;
    let log = dir.open(&every_batch());
    let batches = three(codec);
    append(&log, &batches);
    log.roll(NOW).expect("a roll");
    append(&log, &[keyed(15, codec, 0..1)]);
    log.close().expect("a clean shutdown");
    drop(log);

    dir.edit(log_name(0), |bytes| *bytes = [&batches[0].encode(), second, &batches[2].encode()].concat());
    let log = dir.open(&every_batch());
    log.update_high_watermark(Offset(16)).expect("a high watermark");
    (dir, log)
}

#[test]
fn a_bad_batch_is_refused_at_its_position() {
    for codec in [Codec::None, Codec::Lz4] {
        let [first, good, _] = three(codec);
        let with_records = |change: fn(&mut Vec<RecordSpec>)| {
            let mut batch = BatchSpec { last_offset_delta: Some(4), ..good.clone() };
            change(&mut batch.records);
            batch
        };
        let records: Vec<u8> = good.records.iter().flat_map(encode_record).collect();
        let with_bytes = |bytes: &[u8]| BatchSpec { payload: Some(codec.compress(bytes)), ..good.clone() };

        let rows = [
            ("a wrong CRC", BatchSpec { crc_flip: 1, ..good.clone() }),
            ("a base offset that goes back", BatchSpec { base_offset: 4, ..good.clone() }),
            ("a record more than it has", BatchSpec { records_count: Some(6), ..good.clone() }),
            ("a record less than it has", BatchSpec { records_count: Some(4), ..good.clone() }),
            ("a repeated offset", with_records(|records| records[2].offset_delta = 1)),
            ("a negative offset delta", with_records(|records| records[0].offset_delta = -1)),
            ("an offset after its last", with_records(|records| records[4].offset_delta = 5)),
            ("a truncated record", with_bytes(&records[..records.len() - 1])),
            ("a trailing byte", with_bytes(&[&records[..], &[0]].concat())),
            ("an undefined codec", BatchSpec { attributes: 7, ..good.clone() }),
        ];

        for (what, batch) in rows {
            let (_dir, log) = with_second(codec, &batch.encode());
            for (io, threads) in [(IoChoice::Auto, 1), (IoChoice::Pread, 1), (IoChoice::Auto, 3)] {
                let mut settings = settings(threads);
                settings.io = io;
                settings.chunk_bytes = if threads > 1 { HEADER_BYTES } else { 1 << 20 };
                let Err(Error::Corrupt(found)) = TableSnapshot::load(&log, &settings) else {
                    panic!("{what} is not refused with {settings:?}");
                };
                assert!(found.path.ends_with(log_name(0)), "{what}: {found}");
                assert_eq!(found.position, first.encode().len() as u64, "{what}: {found}");
            }
        }
    }
}

/// The slow path takes the first batch of a scan, and the fast path the second.
#[test]
fn both_paths_agree_on_every_changed_byte_of_a_batch() {
    let mut batch = keyed(5, Codec::None, 3..8);
    batch.records[1].value = None;
    batch.records[2].value = Some(vec![1; 70]);
    batch.records[3].headers = vec![(b"h".to_vec(), None)];
    let good = batch.encode();

    let mut accepted = 0;
    let mut refused = 0;
    for at in HEADER_BYTES..good.len() {
        for byte in [0, 1, 3, 0x80, 0xff, good[at].wrapping_add(2)] {
            let mut bytes = good.clone();
            bytes[at] = byte;
            reseal(&mut bytes);
            let (_dir, log) = with_second(Codec::None, &bytes);

            let changed = || {
                let table = TableSnapshot::load(&log, &settings(1)).map_err(|error| error.to_string())?;
                let records =
                    table.changes(Offset(5)).expect("records").map(|record| record.expect("a record"));
                Ok(records
                    .map(|record| (record.offset(), record.key().to_vec(), record.value().to_vec()))
                    .collect())
            };
            let fast: Result<Vec<_>, String> = changed();

            // The consumer's reader shares no code with the fast path.
            let mut consumer = log.records(Offset(5), Isolation::ReadCommitted);
            let is_readable = (0..5).all(|_| consumer.next().is_ok());
            assert!(is_readable || fast.is_err(), "byte {at} = {byte} is accepted");

            // This makes the changed batch the first of the scan.
            log.increment_log_start_offset(Offset(5)).expect("a log start offset");
            assert_eq!(fast, changed(), "byte {at} = {byte}");
            if fast.is_ok() {
                accepted += 1;
            } else {
                refused += 1;
            }
        }
    }
    assert!(accepted > 100 && refused > 100, "{accepted} accepted, {refused} refused");
}

#[test]
fn a_batch_above_the_decompression_limit_is_unsupported() {
    let (_dir, log) = with_second(Codec::Zstd, &three(Codec::Zstd)[1].encode());
    log.set_limits(Limits::default().with_decompressed_bytes_max(20));
    let refused = TableSnapshot::load(&log, &settings(1));
    assert!(matches!(refused, Err(Error::Unsupported { offset: Offset(0), .. })), "{refused:?}");
}

#[test]
fn a_wrong_offset_index_changes_no_answer() {
    for codec in [Codec::None, Codec::Lz4] {
        let mut batches = three(codec).to_vec();
        let third = (batches[0].encode().len() + batches[1].encode().len()) as u32;
        let (dir, log) = with_second(codec, &batches[1].encode());
        log.close().expect("a clean shutdown");
        drop(log);
        batches.push(keyed(15, codec, 0..1));

        // Offset 1 is said to be in the last batch, or in the middle of the first.
        for position in [third, 30] {
            dir.put(index_name(0), &[1_u32.to_be_bytes(), position.to_be_bytes()].concat());
            let log = dir.open(&every_batch());
            log.update_high_watermark(Offset(16)).expect("a high watermark");
            let table = TableSnapshot::load(&log, &settings(1)).expect("a table");
            Model::of(&batches, &log, Isolation::ReadCommitted)
                .check(&table, &format!("{codec:?}, byte {position}"));
            log.close().expect("a clean shutdown");
        }
    }
}
