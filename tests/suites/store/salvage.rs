//! A salvage leaves a store that works, drops only damaged batches, and commits nothing that was not committed.
//!
//! A *salvage* is the repair of a damaged store that `redrive recover` runs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::TransactionVersion::{V1, V2};
use redrive::batch::{BatchBuilder, BatchFrame, NewRecord};
use redrive::internals::{Overlay, SalvageReport, StoreFileKind, can_salvage, salvage};
use redrive::io::Storage;
use redrive::log_dir::LogDir;
use redrive::store::{Store, StoreError, StoreOptions, TopicConfig};
use redrive::testing::CrashStorage;
use redrive::{Offset, TopicPartition};
use redrive_tests::harness::faults::{FULL_DISK, IO_ERROR, KILL, POWER_LOSS, Sweep};
use redrive_tests::logs::Rng;
use redrive_tests::scale::{scaled, seeds};

use super::client::Client;
use super::image::{Ending, Image, capture, is_segment, restore, without_journal};
use super::layout::{
    BASE_OFFSET_LOW_BYTE, CRC_AT, HEADER_BYTES, IN_FIRST_RECORD, LENGTH_AT, batch_positions,
};
use super::support::{ABORT, COMMIT, DIR, Outcome, STATE, assert_verifies, on, text, values, values_of};

const TOPICS: [&str; 2] = ["events", "table"];
const EVENTS: &str = "events-0/00000000000000000000.log";
const STATE_LOG: &str = "__transaction_state-0/00000000000000000000.log";

/// The committed values by topic and offset.
type Committed = BTreeMap<(&'static str, i64), String>;

fn options(disk: &CrashStorage) -> StoreOptions {
    on(disk).set("log.cleaner.threads", 0).set("redrive.journal.file.bytes", 4096)
}

fn new_store(segment_bytes: u64, compression: &str) -> Outcome<(CrashStorage, Store)> {
    let disk = CrashStorage::new(0);
    let store = options(&disk).open(DIR)?;
    let config =
        TopicConfig::partitions(1).set("segment.bytes", segment_bytes).set("compression.type", compression);
    store.topic("events", config.clone())?;
    store.topic("table", config.compacted())?;
    Ok((disk, store))
}

/// Interleaved transactions of both versions, with a compaction halfway and open transactions at the end.
fn history(seed: u64, rounds: u64, ending: Ending) -> Outcome<Image> {
    let mut random = Rng::new(seed);
    let (disk, store) = new_store(2000.max(80 * rounds), if seed % 4 < 2 { "producer" } else { "lz4" })?;
    let events = store.get_topic("events").ok_or("no topic")?;
    let table = store.get_topic("table").ok_or("no topic")?;
    let producer = store.producer("own")?;
    let client = |id, version| Client::on_system_clock(&store, id, version);
    let mut clients = [client("old", V1)?, client("older", V1)?, client("new", V2)?];

    for round in 0..rounds {
        let mut txn = producer.begin()?;
        for topic in [&events, &events, &table, &table] {
            txn.send(topic, 0, random.below(40).to_string(), format!("own {round}"))?;
        }
        txn.set_position("reader", &events, 0, round as i64)?;
        txn.commit()?;

        for client in &mut clients {
            let topic = TOPICS[random.below(2) as usize];
            client.send(topic, &[random.below(40).to_string()], &format!("client {round}"))?;
            if random.once_in(2) && round + 1 < rounds {
                client.complete(random.once_in(2))?;
            }
        }

        if round == rounds / 2 {
            for name in ["table", STATE, "__consumer_offsets"] {
                store.get_topic(name).ok_or("no topic")?.compact()?;
            }
            events.delete_records(0, 1)?;
        }
    }

    table.table()?.checkpoint()?;
    ending.apply(&disk, &store)?;
    Ok(capture(&disk))
}

fn run_salvage(storage: impl Storage + 'static) -> Result<SalvageReport, StoreError> {
    salvage(&(Arc::new(storage) as Arc<dyn Storage>), Path::new(DIR))
}

fn committed(disk: &CrashStorage) -> Outcome<Committed> {
    let store = options(disk).open(DIR)?;
    let mut committed = Committed::new();
    for name in TOPICS {
        for record in store.get_topic(name).ok_or("no topic")?.read_committed(0, ..)? {
            let record = record?;
            committed.insert((name, record.offset()), text(record.value()));
        }
    }
    store.close()?;
    Ok(committed)
}

/// Every id can commit, every reader reaches that commit, and every log can be compacted.
fn assert_works(disk: &CrashStorage) -> Outcome {
    assert_verifies(disk, DIR)?;
    let store = options(disk).open(DIR)?;
    let events = store.get_topic("events").ok_or("no topic")?;
    let table = store.get_topic("table").ok_or("no topic")?;

    for id in ["own", "old", "older", "new"] {
        let mut txn = store.producer(id)?.begin()?;
        txn.send(&events, 0, "last", id)?;
        txn.send(&table, 0, "last", id)?;
        txn.set_position("reader", &events, 0, 777)?;
        txn.commit()?;
    }

    assert_eq!(values(&events, 0).last().map(String::as_str), Some("new"));
    assert_eq!(text(table.table()?.get("last")?.as_deref()), "new");
    assert_eq!(store.position("reader", &events, 0)?, Some(777));

    for name in ["table", STATE, "__consumer_offsets"] {
        store.topic(name, TopicConfig::partitions(1).compacted())?.compact()?;
    }
    store.close()?;
    Ok(options(disk).open(DIR)?.close()?)
}

/// Flips the lowest bit of one byte of a segment's batch. `byte` counts from the start of that batch.
fn flip(image: &mut Image, path: &str, batch: usize, byte: usize) {
    let segment = image.get_mut(Path::new(path)).expect("a segment");
    let position = batch_positions(segment)[batch].start + byte;
    segment[position] ^= 1;
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    FlipAnywhere,
    FlipBaseOffset,
    /// A flip in the other fields that the CRC does not cover: the length, the leader epoch and the magic byte.
    FlipBeforeCrc,
    ZeroSector,
    Garbage,
    TruncateInBatch,
    TruncateBeforeBatch,
    DeleteSegment,
    ZeroEveryFourthBlock,
    DeleteSegmentAndIndexes,
}

const DAMAGES: [Damage; 10] = [
    Damage::FlipAnywhere,
    Damage::FlipBaseOffset,
    Damage::FlipBeforeCrc,
    Damage::ZeroSector,
    Damage::Garbage,
    Damage::TruncateInBatch,
    Damage::TruncateBeforeBatch,
    Damage::DeleteSegment,
    Damage::ZeroEveryFourthBlock,
    Damage::DeleteSegmentAndIndexes,
];

/// Damages a segment, and describes the fault.
fn damage(image: &mut Image, path: &Path, random: &mut Rng) -> String {
    let mut below = |limit: usize| random.below(limit as u64) as usize;
    let segment = image.get_mut(path).expect("a segment");
    let batches = batch_positions(segment);
    // The last batch is chosen more often than the others.
    let batch = batches[below(batches.len() * 5 / 4).min(batches.len() - 1)].clone();
    let position = batch.start + below(batch.len());

    let kind = DAMAGES[below(DAMAGES.len())];
    match kind {
        Damage::FlipAnywhere => segment[position] ^= 1 << below(8),
        Damage::FlipBaseOffset if path.starts_with("events-0") => {
            segment[batch.start + BASE_OFFSET_LOW_BYTE] ^= 1 << below(8)
        }
        // The other logs are compacted, so a small change of a base offset can be invisible there.
        Damage::FlipBaseOffset => segment[batch.start + below(6)] ^= 1 << below(8),
        Damage::FlipBeforeCrc => {
            segment[batch.start + LENGTH_AT + below(CRC_AT - LENGTH_AT)] ^= 1 << below(8)
        }
        Damage::ZeroSector => {
            segment.iter_mut().skip(position / 512 * 512).take(512).for_each(|byte| *byte = 0)
        }
        Damage::Garbage => {
            segment.iter_mut().skip(position).take(300).for_each(|byte| *byte = below(256) as u8)
        }
        Damage::TruncateInBatch => segment.truncate(position),
        Damage::TruncateBeforeBatch => segment.truncate(batch.start),
        Damage::DeleteSegment => _ = image.remove(path),
        Damage::ZeroEveryFourthBlock => {
            segment.chunks_mut(256).skip(below(4)).step_by(4).for_each(|block| block.fill(0))
        }
        Damage::DeleteSegmentAndIndexes => image.retain(|other, _| other.with_extension("log") != path),
    }
    format!("{kind:?} at {position} in {batch:?} of {}", path.display())
}

/// Salvages `damaged`, and checks the result. `before` has the committed records of `intact`.
fn check_salvage(intact: &Image, damaged: &Image, before: &Committed) -> Outcome<SalvageReport> {
    let disk = restore(damaged);
    let predicted = run_salvage(Overlay::new(Arc::new(disk.clone())))?;
    assert!(capture(&disk) == *damaged, "the dry run has changed a file");
    let report = run_salvage(disk.clone())?;
    assert_eq!(report, predicted);

    check_removed_batches(intact, damaged, &capture(&disk))?;
    assert_only_reported_losses(before, &committed(&disk)?, &report);
    assert_works(&disk)?;
    assert_eq!(run_salvage(disk)?, SalvageReport::default(), "a second salvage finds nothing");
    Ok(report)
}

/// A salvage may remove only damaged batches and markers, and must save their bytes in another file.
fn check_removed_batches(intact: &Image, damaged: &Image, salvaged: &Image) -> Outcome {
    let segments = salvaged.iter().filter(|(path, _)| is_segment(path));
    let kept = BTreeSet::from_iter(
        segments.flat_map(|(_, bytes)| batch_positions(bytes).into_iter().map(|batch| &bytes[batch])),
    );
    let saved = Vec::from_iter(
        salvaged.iter().filter(|(path, _)| path.to_string_lossy().contains("/redrive-removed-")),
    );

    for (path, bytes) in damaged.iter().filter(|(path, _)| is_segment(path)) {
        for batch in batch_positions(&intact[path]) {
            let original = &intact[path][batch.clone()];
            let found = bytes.get(batch.start..batch.end.min(bytes.len())).unwrap_or_default();
            if kept.contains(found) || found.iter().all(|byte| *byte == 0) {
                continue;
            }

            assert!(
                found != original || BatchFrame::new(original)?.is_control(),
                "the intact {batch:?} of {path:?} is gone"
            );
            assert!(
                saved.iter().any(|(_, file)| file.windows(found.len()).any(|part| part == found)),
                "{batch:?} of {path:?} is not saved"
            );
        }
    }
    Ok(())
}

/// No record has become committed, and the report names each one that no longer is.
fn assert_only_reported_losses(before: &Committed, after: &Committed, report: &SalvageReport) {
    for (place, value) in after {
        assert_eq!(before.get(place), Some(value), "{place:?} was not committed: {report:?}");
    }

    for (topic, offset) in before.keys().filter(|place| !after.contains_key(place)) {
        let log = report.logs.get(&TopicPartition::new(*topic, 0)).cloned().unwrap_or_default();
        let mut reported = log.lost_offsets.iter().chain(&log.aborted_offsets);
        assert!(reported.any(|offsets| offsets.contains(offset)), "{topic} {offset} is not in {report:?}");
    }
}

#[test]
fn random_damage_to_the_logs_of_closed_and_killed_stores_costs_only_the_reported_batches() -> Outcome {
    let mut losses = BTreeSet::new();
    for seed in seeds(0, scaled(4, 100)) {
        let mut random = Rng::new(seed);
        let rounds = if seed % 11 == 10 { 300 } else { 30 };
        let ending = if seed % 2 == 1 { Ending::Killed } else { Ending::Closed };
        let intact = history(seed, rounds, ending)?;
        let before = committed(&restore(&intact))?;
        assert_eq!(check_salvage(&intact, &intact, &before)?, SalvageReport::default());

        for _ in 0..scaled(8, 25) {
            let mut damaged = intact.clone();
            // Each log is damaged with a chance of a half.
            for directory in ["events-0", "table-0", "__transaction_state-0", "__consumer_offsets-0"] {
                let has_batches = |path: &&PathBuf| {
                    path.starts_with(directory) && is_segment(path) && !intact[*path].is_empty()
                };
                let segments = Vec::from_iter(intact.keys().filter(has_batches));
                if let Some(path) = segments.get(random.below(2 * segments.len() as u64) as usize) {
                    print!("{}; ", damage(&mut damaged, path, &mut random));
                }
            }

            println!("seed {seed}");
            losses.extend(check_salvage(&intact, &damaged, &before)?.logs.into_keys());
        }
    }
    assert_eq!(losses.len(), 4, "each log has had a loss");
    Ok(())
}

#[test]
fn a_store_works_again_after_damage_to_any_other_file_or_the_loss_of_a_partition() -> Outcome {
    for ending in [Ending::Closed, Ending::Killed] {
        let intact = history(0, 8, ending)?;
        let before = committed(&restore(&intact))?;

        // One file of each kind is deleted or overwritten.
        let kind = |path: &Path| StoreFileKind::of(path.file_name()?.to_str()?);
        let files = BTreeMap::from_iter(
            intact.keys().filter(|path| !is_segment(path)).map(|path| (kind(path), path)),
        );
        let versions = [None, Some(b"\0garbage".to_vec())];
        for (number, path) in files.into_values().enumerate() {
            // A short run takes one version for each ending, in rotation. A full run takes both.
            let turn = (number + usize::from(ending == Ending::Killed)) % versions.len();
            for bytes in scaled(&versions[turn..=turn], &versions[..]) {
                println!("{path:?} is {bytes:?}; {ending:?}");
                let mut damaged = intact.clone();
                damaged.remove(path);
                damaged.extend(bytes.clone().map(|bytes| (path.clone(), bytes)));
                let report = check_salvage(&intact, &damaged, &before)?;
                assert!(report.logs.values().all(|log| log.lost_offsets.is_empty()), "{report:?}");
            }
        }

        for partition in ["events-0", "table-0", "__transaction_state-0", "__consumer_offsets-0"] {
            println!("{partition} is lost; {ending:?}");
            let mut damaged = intact.clone();
            damaged.retain(|path, _| !path.starts_with(partition));
            check_salvage(&intact, &damaged, &before)?;
        }
    }
    Ok(())
}

/// Salvages a store, and returns the report and the values of `events`.
fn salvaged_events(image: &Image) -> Outcome<(SalvageReport, Vec<String>)> {
    let disk = restore(image);
    let report = run_salvage(disk.clone())?;
    let events = values_of(&options(&disk).open(DIR)?, "events", 0)?;
    Ok((report, events))
}

#[test]
fn a_transaction_that_has_lost_its_marker_is_committed_only_with_proof() -> Outcome {
    /// The fate of the coordinator's record that has decided the first transaction.
    #[derive(PartialEq)]
    enum Decision {
        Kept,
        Compacted,
    }

    for (case, version, commits, decision, expected) in [
        ("the decision proves the commit", V2, COMMIT, Decision::Kept, &["first", "second"][..]),
        ("nothing proves the commit", V2, COMMIT, Decision::Compacted, &["second"]),
        ("an abort stays one", V2, ABORT, Decision::Kept, &["second"]),
        ("the next commit of the same epoch proves nothing", V1, ABORT, Decision::Kept, &["second"]),
    ] {
        let (disk, store) = new_store(1 << 20, "producer")?;
        let mut client = Client::on_system_clock(&store, "id", version)?;
        client.send("events", &["key"], "first")?;
        client.complete(commits)?;
        client.send("events", &["key"], "second")?;
        client.complete(COMMIT)?;
        if decision == Decision::Compacted {
            store.get_topic(STATE).ok_or("no topic")?.compact()?;
        }
        store.close()?;

        let mut image = capture(&disk);
        // Batch 1 is the first transaction's marker.
        flip(&mut image, EVENTS, 1, IN_FIRST_RECORD);
        image.remove(&Path::new(EVENTS).with_extension("txnindex"));

        let (_, events) = salvaged_events(&image)?;
        assert_eq!(events, expected, "{case}");
    }
    Ok(())
}

#[test]
fn an_earlier_decision_that_returns_does_not_commit_an_open_transaction() -> Outcome {
    let (disk, store) = new_store(1 << 20, "producer")?;
    let mut client = Client::on_system_clock(&store, "id", V1)?;
    client.send("events", &["key"], "committed")?;
    client.complete(COMMIT)?;
    client.send("events", &["key"], "open")?;
    store.close()?;

    let mut image = capture(&disk);
    // The records are Empty, Ongoing, PrepareCommit, CompleteCommit and Ongoing.
    flip(&mut image, STATE_LOG, 3, IN_FIRST_RECORD);
    flip(&mut image, STATE_LOG, 4, IN_FIRST_RECORD);

    let (report, events) = salvaged_events(&image)?;
    assert_eq!(events, ["committed"]);
    assert_eq!(report.logs[&TopicPartition::new("events", 0)].aborted_offsets, [Range { start: 2, end: 3 }]);
    Ok(())
}

/// A store whose topic `events` has three batches, with the values `first`, `middle` and `last`.
fn three_appends(middle: &[u8], ending: Ending) -> Outcome<Image> {
    let (disk, store) = new_store(1 << 20, "producer")?;
    for value in [b"first", middle, b"last"] {
        store.get_topic("events").ok_or("no topic")?.append(0, "key", value)?;
    }
    ending.apply(&disk, &store)?;
    Ok(capture(&disk))
}

#[test]
fn damage_outside_the_crc_or_within_the_journal_loses_nothing() -> Outcome {
    let before_crc = 0..CRC_AT;
    let under_crc = HEADER_BYTES - 1..HEADER_BYTES + 3;
    for (ending, bytes) in [(Ending::Closed, before_crc), (Ending::Killed, under_crc)] {
        let intact = three_appends(b"middle", ending)?;
        for (batch, byte) in bytes.flat_map(|byte| [(0, byte), (1, byte), (2, byte)]) {
            let mut image = intact.clone();
            flip(&mut image, EVENTS, batch, byte);
            let (report, events) = salvaged_events(&image)?;
            assert_eq!(events, ["first", "middle", "last"], "byte {byte} of batch {batch}");
            assert!(!report.has_loss(), "byte {byte} of batch {batch}: {report:?}");
        }
    }
    Ok(())
}

#[test]
fn a_batch_inside_the_value_of_a_damaged_one_is_not_taken_for_a_record() -> Outcome {
    let mut inner = BatchBuilder::new(Offset(1));
    inner.push(&NewRecord { timestamp: 1, key: None, value: Some(b"inner"), headers: &[] })?;
    let mut image = three_appends(&inner.build()?, Ending::Closed)?;

    let segment = image.get_mut(Path::new(EVENTS)).ok_or("no segment")?;
    let start = batch_positions(segment)[1].start;
    segment[start..start + 30].fill(0);

    let (_, events) = salvaged_events(&image)?;
    assert_eq!(events, ["first", "last"]);
    Ok(())
}

#[test]
fn a_raised_base_offset_before_a_lost_end_does_not_repeat_its_batch() -> Outcome {
    let mut image = three_appends(b"middle", Ending::Killed)?;
    flip(&mut image, EVENTS, 1, BASE_OFFSET_LOW_BYTE - 1);
    let segment = image.get_mut(Path::new(EVENTS)).ok_or("no segment")?;
    segment.truncate(batch_positions(segment)[2].start);

    let (_, events) = salvaged_events(&image)?;
    assert_eq!(events, ["first", "middle", "last"]);
    Ok(())
}

#[test]
fn a_raised_length_in_a_damaged_batch_does_not_drop_the_next_ones() -> Outcome {
    let mut image = three_appends(&[7; 5000], Ending::Closed)?;
    let in_value = 100;
    flip(&mut image, EVENTS, 1, in_value);
    flip(&mut image, EVENTS, 1, LENGTH_AT + 1);

    let (_, events) = salvaged_events(&image)?;
    assert_eq!(events, ["first", "last"]);
    Ok(())
}

#[test]
fn after_an_unfinished_pass_and_a_lost_last_segment_a_second_salvage_changes_nothing() -> Outcome {
    let (disk, store) = new_store(1024, "producer")?;
    // Each record fills a segment.
    for key in ["a", "b", "c"] {
        store.get_topic("table").ok_or("no topic")?.append(0, key, vec![7; 700])?;
    }
    Ending::Closed.apply(&disk, &store)?;

    let mut image = capture(&disk);
    image.insert("table-0/redrive-compacting-3".into(), Vec::new());
    image.remove(Path::new("table-0/00000000000000000002.log")).ok_or("no segment")?;
    let disk = restore(&image);
    assert!(run_salvage(disk.clone())?.has_loss());

    let salvaged = capture(&disk);
    run_salvage(disk.clone())?;
    assert!(capture(&disk) == salvaged, "the second salvage has changed a file");
    Ok(())
}

#[test]
fn a_damaged_policy_is_dropped_and_reported_also_after_an_interruption() -> Outcome {
    let mut image = three_appends(b"middle", Ending::Closed)?;
    let settings = image.get_mut(Path::new("redrive-store.conf")).ok_or("no settings")?;
    *settings = text(Some(settings)).replace("[events]\n", "[events]\nretention.ms=1\n").into_bytes();

    Sweep::of(&[POWER_LOSS]).at(0..16, |case| {
        let disk = durable_copy(&image).expect("a copy");
        case.inject(&disk);
        assert!(run_salvage(disk.clone()).is_err());
        case.end(&disk);

        let report = run_salvage(disk.clone()).expect("a salvage");
        assert!(report.was_resumed || report.removed_files == [Path::new(DIR).join("redrive-store.conf")]);
        let settings = text(disk.content(Path::new(DIR).join("redrive-store.conf")).as_deref());
        assert!(settings.contains("[table]"), "{settings}");
        assert!(!settings.contains("[events]"), "{settings}");
    });
    Ok(())
}

/// Like [`restore`], but the files survive a power loss.
fn durable_copy(image: &Image) -> Outcome<CrashStorage> {
    let disk = restore(image);
    for path in image.keys().map(|path| Path::new(DIR).join(path)) {
        disk.open_writable(&path)?.sync_data()?;
        for directory in path.ancestors().skip(1) {
            disk.sync_directory(directory)?;
        }
    }
    Ok(disk)
}

#[test]
fn a_salvage_that_is_interrupted_at_any_step_has_the_same_result_when_it_is_run_again() -> Outcome {
    let lost =
        |report: SalvageReport| Vec::from_iter(report.logs.into_values().flat_map(|log| log.lost_offsets));
    let select = |disk: &CrashStorage, part: &str| {
        Image::from_iter(capture(disk).into_iter().filter(|(path, _)| path.to_string_lossy().contains(part)))
    };

    for ending in [Ending::Closed, Ending::Killed] {
        let mut image = history(1, 8, ending)?;
        flip(&mut image, EVENTS, 1, IN_FIRST_RECORD);
        flip(&mut image, STATE_LOG, 0, IN_FIRST_RECORD);

        let disk = restore(&image);
        let segments = select(&disk, ".log");
        let expected_losses = lost(run_salvage(disk.clone())?);
        let expected_saved = select(&disk, "/redrive-removed-");
        let expected = committed(&disk)?;
        assert_eq!(expected_losses.len(), 2);

        Sweep::of(&[POWER_LOSS, KILL, IO_ERROR, FULL_DISK])
            .one_in(scaled(16, 1), 8 * u64::from(ending == Ending::Killed))
            .until_unreached(|case| {
                let disk = durable_copy(&image).expect("a copy");
                let fault = case.inject(&disk);
                drop(run_salvage(disk.clone()));
                let is_reached = fault.is_reached();
                case.end(&disk);

                let is_unfinished = !select(&disk, "redrive-salvaging").is_empty();
                if is_unfinished {
                    let opened = options(&disk).open(DIR);
                    assert!(opened.is_err_and(|error| error.to_string().contains("was interrupted")));
                }

                // The salvage is run again, unless it had finished before the fault.
                let is_untouched = segments
                    .iter()
                    .all(|(path, bytes)| disk.content(Path::new(DIR).join(path)).as_ref() == Some(bytes));
                if is_unfinished || is_untouched {
                    assert_eq!(lost(run_salvage(disk.clone()).expect("a salvage")), expected_losses);
                    disk.power_loss(case.at as u64);
                }

                assert_eq!(select(&disk, "/redrive-removed-"), expected_saved);
                assert_eq!(committed(&disk).expect("a store"), expected);
                is_reached
            });
    }
    Ok(())
}

#[test]
fn the_directory_of_a_broker_or_a_replica_is_left_to_kafkas_rules() -> Outcome {
    let is_stores = |image: &Image| can_salvage(&LogDir::open(Arc::new(restore(image)), Path::new(DIR))?);
    let mut image = three_appends(b"middle", Ending::Closed)?;
    let disk = restore(&image);
    run_salvage(disk.clone())?;
    assert!(is_stores(&capture(&disk))?);

    // A replica has no journal.
    assert!(!is_stores(&without_journal(image.clone()))?);

    // A broker's directory is still the store's, until the broker opens it and deletes the witness file.
    image.insert("meta.properties".into(), b"version=1\nnode.id=1\n".to_vec());
    assert!(is_stores(&image)?);
    image.retain(|path, _| path.extension() != Some("deleted".as_ref()));
    assert!(!is_stores(&image)?);
    Ok(())
}
