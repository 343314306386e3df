//! Damage that is found after the load, by the first read that meets it.
//!
//! A load does not check all of a large checkpoint, nor the log that it covers. The checkpoint has checksums for blocks of
//! both. Damage in the checkpoint must change no answer, and damage in the log must fail the reads that depend on it.

use redrive::internals::{TableSettings, TableSnapshot};
use redrive::log::{Log, LogConfig};
use redrive::{Error, Isolation, Offset};
use redrive_tests::harness::log::{Fixture, NOW, log_name, memory, on_disk};
use redrive_tests::logs::{BatchSpec, Codec};

use super::model::{CHECKPOINT, Model, append, checkpointed, key, keyed};
use crate::support::{BASE_OFFSET, HEADER_BYTES, batch_starts, overwrite};

const KEYS: i64 = 4000;
/// The bytes that one checksum covers.
const BLOCK: usize = 4096;
/// The checkpoint of [`written`] has a header, 16 blocks of index, and the checksums of the log.
const CHECKPOINT_BLOCKS: usize = 18;

// The last bytes of two fields that a batch's CRC does not cover.
const IN_BASE_OFFSET: usize = BASE_OFFSET.end - 1;
const IN_LEADER_EPOCH: usize = 15;

/// Two segments with two batches each, and their checkpoint. Each key's number is its offset.
fn written(dir: &Fixture) -> (Log, Vec<BatchSpec>, TableSettings) {
    let batches = Vec::from_iter((0..KEYS).step_by(1000).map(|at| keyed(at, Codec::None, at..at + 1000)));
    let log = dir.open(&LogConfig::default());
    append(&log, &batches[..2]);
    log.roll(NOW).expect("a roll");
    append(&log, &batches[2..]);

    let settings = checkpointed(dir, &log);
    (log, batches, settings)
}

#[derive(Clone, Copy)]
enum Read {
    Iteration,
    NextCheckpoint,
    Lookup,
}

#[test]
fn damage_in_any_block_of_the_checkpoint_is_found_on_use_and_changes_no_answer() {
    let dir = memory().0;
    let (log, batches, settings) = written(&dir);
    let model = Model::of(&batches, &log, Isolation::ReadCommitted);
    let good = dir.file(CHECKPOINT);
    assert_eq!(good.len().div_ceil(BLOCK), CHECKPOINT_BLOCKS);

    for block in 1..CHECKPOINT_BLOCKS {
        let mut damaged = good.clone();
        damaged[block * BLOCK + 5] ^= 1;
        dir.put(CHECKPOINT, &damaged);

        let table = TableSnapshot::load(&log, &settings).expect("a table");
        assert!(table.checkpoint().is_used);
        assert_eq!(table.scanned_bytes(), 0);

        // Each kind of read is the first to meet the damage in some round.
        match [Read::Iteration, Read::NextCheckpoint, Read::Lookup][block % 3] {
            Read::Iteration => assert_eq!(table.records().expect("records").count(), KEYS as usize),
            Read::NextCheckpoint => {
                table.write_checkpoint(settings.checkpoint.as_ref().expect("a path")).expect("a checkpoint");
                let next = TableSnapshot::load(&log, &settings).expect("a table");
                model.check(&next, "the next checkpoint");
                assert!(next.checkpoint().is_used, "block {block} was copied");
            }
            // The model's check below starts with lookups.
            Read::Lookup => {}
        }

        model.check(&table, &format!("block {block}"));
        let rejected = table.checkpoint().rejected.as_deref();
        assert_eq!(rejected, Some("the file is corrupt: a checksum is wrong"), "block {block}");
    }
}

#[test]
fn an_index_that_is_rebuilt_late_has_the_records_of_its_checkpoint_whatever_the_log_has_done_since() {
    let dir = memory().0;
    let (log, mut batches, settings) = written(&dir);
    // This block is part of the index.
    dir.edit(CHECKPOINT, |bytes| bytes[3 * BLOCK] ^= 1);
    let loaded = TableSnapshot::load(&log, &settings).expect("a table");
    let model_of_loaded = Model::of(&batches, &log, Isolation::ReadCommitted);

    batches.push(keyed(KEYS, Codec::None, 990..1010));
    append(&log, &batches[4..]);
    let caught_up = loaded.catch_up(&log).expect("a table");
    let model = Model::of(&batches, &log, Isolation::ReadCommitted);
    log.truncate_to(Offset(1000), NOW).expect("a truncation");

    assert!(caught_up.checkpoint().is_used);
    model.check(&caught_up, "with a tail");
    model_of_loaded.check(&loaded, "without it");
    assert!(!loaded.checkpoint().is_used);
}

#[test]
fn damage_in_the_log_fails_exactly_the_records_that_touch_its_block() {
    let dir = on_disk();
    let (log, batches, settings) = written(&dir);
    let table = TableSnapshot::load(&log, &settings).expect("a table");
    let second_batch = batches[0].encode().len();
    let damaged_block = second_batch / BLOCK + 2;
    overwrite(&dir.path(log_name(0)), damaged_block * BLOCK + 2000, b"X");

    let mut position = second_batch + HEADER_BYTES;
    let mut failed = 0;
    for (number, record) in (1000..).zip(&batches[1].records) {
        let end = position + redrive_tests::logs::encode_record(record).len();
        let found = table.get(&key(number));
        if (position / BLOCK..=(end - 1) / BLOCK).contains(&damaged_block) {
            let is_reported = matches!(&found, Err(Error::Corrupt(at)) if at.position == second_batch as u64);
            assert!(is_reported, "key {number}: {found:?}");
            failed += 1;
        } else {
            assert_eq!(found.expect("an intact record").as_deref(), record.value.as_deref());
        }
        position = end;
    }

    assert!(failed > 10, "{failed} records");
    assert!(table.checkpoint().is_used, "the checkpoint is not at fault");
    // Unlike `get`, `record` gives access to the whole batch, so it fails for any of its keys.
    assert!(matches!(table.record(&key(1000)), Err(Error::Corrupt(_))));
}

#[test]
fn a_change_that_no_batch_crc_shows_fails_only_the_lookups_in_its_block() {
    for (field, position) in [("base offset", IN_BASE_OFFSET), ("leader epoch", IN_LEADER_EPOCH)] {
        let dir = on_disk();
        let (log, _, settings) = written(&dir);
        let table = TableSnapshot::load(&log, &settings).expect("a table");
        overwrite(&dir.path(log_name(0)), position, &[dir.file(log_name(0))[position] ^ 1]);

        let found = table.get(&key(0));
        assert!(matches!(found, Err(Error::Changed { position: 0, .. })), "{field}: {found:?}");
        assert_eq!(table.get(&key(900)).expect(field).as_deref(), Some(&b"900"[..]));
        assert!(table.checkpoint().is_used, "{field}");
    }
}

#[test]
fn a_base_offset_that_has_dropped_below_the_log_start_fails_the_load() {
    for has_checkpoint in [false, true] {
        let dir = on_disk();
        let (log, _, mut settings) = written(&dir);
        if !has_checkpoint {
            settings.checkpoint = None;
        }
        log.increment_log_start_offset(Offset(1500)).expect("a log start offset");

        // The second batch now seems to have the offsets 488 to 1,487.
        let second = batch_starts(&dir.file(log_name(0))).nth(1).expect("a second batch");
        overwrite(&dir.path(log_name(0)), second, &488_i64.to_be_bytes());

        let found = TableSnapshot::load(&log, &settings).and_then(|table| table.get(&key(1700)));
        assert!(matches!(found, Err(Error::Corrupt(_))), "with a checkpoint: {has_checkpoint}: {found:?}");
    }
}

#[test]
fn a_changed_base_offset_fails_the_reads_that_depend_on_it() {
    for codec in [Codec::None, Codec::Gzip] {
        let dir = on_disk();
        let log = dir.open(&LogConfig::default());
        append(&log, &[keyed(0, codec, 0..KEYS), keyed(KEYS + 10, codec, KEYS..KEYS + 1)]);

        let settings = checkpointed(&dir, &log);

        let table = TableSnapshot::load(&log, &settings).expect("a table");
        overwrite(&dir.path(log_name(0)), IN_BASE_OFFSET, &[1]);

        let found = table.record(&key(900)).map(|record| record.map(|record| record.offset()));
        assert!(matches!(found, Err(Error::Changed { .. })), "{codec:?}: {found:?}");
        let first = table.records().and_then(|mut records| records.next().transpose());
        assert!(matches!(first, Err(Error::Changed { .. })), "{codec:?}: {first:?}");
    }
}

#[test]
fn a_segment_that_has_changed_gets_no_new_checksums_in_place_of_damaged_ones() {
    let dir = on_disk();
    let (log, _, settings) = written(&dir);
    // The last block has the checksums of the log.
    dir.edit(CHECKPOINT, |bytes| bytes[(CHECKPOINT_BLOCKS - 1) * BLOCK] ^= 1);
    let table = TableSnapshot::load(&log, &settings).expect("a table");
    overwrite(&dir.path(log_name(0)), IN_BASE_OFFSET, &[1]);

    let written = table.write_checkpoint(settings.checkpoint.as_ref().expect("a path"));
    assert!(matches!(written, Err(Error::Changed { .. })), "{written:?}");
}

#[test]
fn a_merge_checks_the_older_keys_that_it_compares() {
    let dir = on_disk();
    let (log, _, settings) = written(&dir);

    // The tail updates key 500, whose older record is damaged after the load.
    let older = dir.file(log_name(0)).windows(7).position(|bytes| bytes == key(500)).expect("the key");
    append(&log, &[keyed(KEYS, Codec::None, (500..600).chain(1000..1400))]);
    let table = TableSnapshot::load(&log, &settings).expect("a table");
    // This maps the segment, after which its keys could be compared in place.
    assert!(table.changes(Offset(1999)).expect("changes").all(|record| record.is_ok()));
    overwrite(&dir.path(log_name(0)), older, b"X");

    let written = table.write_checkpoint(settings.checkpoint.as_ref().expect("a path"));
    assert!(matches!(&written, Err(Error::Corrupt(at)) if at.position == 0), "{written:?}");
}
