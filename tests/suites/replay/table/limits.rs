//! What a table costs in memory and in reads of the log.

use redrive::internals::TableSnapshot;
use redrive::log::LogConfig;
use redrive::{Error, Isolation, Offset, ReadUpTo};
use redrive_tests::harness::log::{every_batch, memory, on_disk};
use redrive_tests::logs::{BatchSpec, Codec, RecordSpec};

use super::model::{Model, append, key, keyed, settings};

#[test]
fn an_index_above_the_budget_is_refused_and_the_old_snapshot_stays() {
    let dir = memory().0;
    let log = dir.open(&every_batch());
    append(&log, &[keyed(0, Codec::None, 0..100)]);
    let mut settings = settings(1);
    settings.memory_budget = Some(20_000);
    let small = TableSnapshot::load(&log, &settings).expect("a table");

    append(&log, &[keyed(100, Codec::None, 0..5000)]);
    for refused in [small.catch_up(&log), TableSnapshot::load(&log, &settings)] {
        let Err(error @ Error::Memory { needed: 20_001.., .. }) = refused else { panic!("{refused:?}") };
        assert!(error.to_string().contains("the budget is 20000 bytes"), "{error}");
    }
    assert_eq!(small.get(&key(7)).expect("a lookup").as_deref(), Some(&b"7"[..]));
}

#[test]
fn memory_follows_the_keys_and_not_the_records() {
    const KEYS: usize = 3000;
    const BYTES_PER_KEY_MAX: u64 = 20;

    for codec in [Codec::None, Codec::Lz4] {
        let dir = memory().0;
        let log = dir.open(&every_batch());
        let mut table = TableSnapshot::load(&log, &settings(1)).expect("a table");
        for round in 0..40 {
            let batch =
                keyed(500 * round, codec, (0..500).map(|number| (500 * round + number) % KEYS as i64));
            append(&log, std::slice::from_ref(&batch));
            table = table.catch_up(&log).expect("a table");
            assert_eq!(table.scanned_bytes(), batch.encode().len() as u64, "only the new batch is read");
            assert!(
                table.memory_bytes() <= KEYS as u64 * BYTES_PER_KEY_MAX,
                "{} bytes",
                table.memory_bytes()
            );
        }

        assert_eq!(table.len().expect("a count"), KEYS);
        assert_eq!(TableSnapshot::load(&log, &settings(1)).expect("a table").memory_bytes(), 32 << 10);
    }
}

#[test]
fn a_value_of_an_uncompressed_batch_is_not_copied() {
    let dir = on_disk();
    let log = dir.open(&every_batch());
    append(&log, &[keyed(0, Codec::None, 0..3)]);
    let table = TableSnapshot::load(&log, &settings(1)).expect("a table");

    let at_least_one = true;
    let mapped = log.read(Offset(0), 1 << 20, ReadUpTo::LastStable, at_least_one).expect("a read").bytes;
    let value = table.get(&key(1)).expect("a lookup").expect("a value");
    assert!(mapped.as_ptr_range().contains(&value.as_ptr()));
}

/// The first batch has more records than bytes. The later ones have keys that are too long to be copied during a load.
#[test]
fn dense_batches_and_huge_keys_are_compared_exactly() {
    let dir = memory().0;
    let log = dir.open(&LogConfig { max_message_bytes: 16 << 20, ..every_batch() });
    let huge = |base_offset: i64, codec, last_byte| {
        let key = [vec![9; 1 << 20], vec![last_byte]].concat();
        BatchSpec { codec, ..BatchSpec::single(base_offset, key, Some(base_offset.to_be_bytes().to_vec())) }
    };
    let records = (0..3000).map(|delta| RecordSpec::new(delta, vec![(delta / 1000) as u8], Some(Vec::new())));
    let batches = [
        BatchSpec { codec: Codec::Zstd, records: records.collect(), ..BatchSpec::default() },
        huge(3000, Codec::Lz4, 1),
        huge(3001, Codec::Lz4, 2),
        huge(3002, Codec::Lz4, 1),
        huge(3003, Codec::None, 2),
    ];
    append(&log, &batches);

    let table = TableSnapshot::load(&log, &settings(1)).expect("a table");
    assert_eq!(table.len().expect("a count"), 5, "three short keys and two huge ones");
    Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, "huge keys");
}

/// The budget has room for the table, and not for copies of the keys.
#[test]
fn keys_of_compressed_batches_are_copied_only_when_updates_are_frequent() {
    let dir = memory().0;
    let log = dir.open(&every_batch());
    let mut batches: Vec<BatchSpec> =
        (0..30).map(|number| keyed(100 * number, Codec::Lz4, 100 * number..100 * (number + 1))).collect();
    batches.push(keyed(3000, Codec::Lz4, [5, 1500]));
    append(&log, &batches);

    let mut limited = settings(1);
    limited.memory_budget = Some(60_000);
    let table = TableSnapshot::load(&log, &limited).expect("a table without copies");
    Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, "two updates");

    batches.push(keyed(3002, Codec::Lz4, (0..3000).step_by(7)));
    append(&log, &batches[31..]);
    assert!(matches!(TableSnapshot::load(&log, &limited), Err(Error::Memory { .. })));
    let table = TableSnapshot::load(&log, &settings(1)).expect("a table with copies");
    Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, "many updates");
}

/// Gaps give the log enough offsets for its keys to be estimated.
#[test]
fn an_estimate_of_the_keys_changes_neither_the_answers_nor_the_memory() {
    let dir = memory().0;
    let log = dir.open(&LogConfig { segment_bytes: 300_000, ..every_batch() });
    let batch = |number: i64| {
        let codec = if number % 2 == 0 { Codec::None } else { Codec::Lz4 };
        let mut batch = keyed(20_000 * number, codec, 10 * number..10 * number + 20);
        batch.records[0].value = Some(vec![1; 20_000]);
        batch
    };
    let batches: Vec<BatchSpec> = (0..100).map(batch).collect();
    append(&log, &batches);

    let table = TableSnapshot::load(&log, &settings(1)).expect("a table");
    assert!(log.size() > 1_000_000);
    assert_eq!(table.memory_bytes(), 16 << 10);
    Model::of(&batches, &log, Isolation::ReadCommitted).check(&table, "an estimated log");
}
