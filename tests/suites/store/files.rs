//! The list of a store's files: it is complete, and damage to a file that it calls replaceable changes no answer.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex};

use redrive::TransactionVersion::V2;
use redrive::internals::{AfterDamage, Checkpoint, StoreFileKind};
use redrive::store::{Store, StoreOptions, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive_tests::scale::scaled;

use super::hooked::hooked;
use super::image::{Ending, Image, capture, restore};
use super::support::{DIR, Outcome, append_as_client, batch, eventually, init, on, text, values};

const IDS: u32 = 8;
/// The files that only a failure, its repair or an adoption leaves.
const AFTER_RARE_EVENTS: &[StoreFileKind] = &[
    StoreFileKind::SyncFailed,
    StoreFileKind::OverlapBackup,
    StoreFileKind::Salvaging,
    StoreFileKind::Staged,
    StoreFileKind::Removed,
    StoreFileKind::AdoptedIdentity,
];

/// A store that has used every feature with a file of its own.
struct History {
    /// Every file that was created, renamed or removed.
    paths: BTreeSet<PathBuf>,
    /// The files after each of three runs in a row. The first supplies the outdated version of a file.
    earlier: Image,
    closed: Image,
    killed: Image,
}

static HISTORY: LazyLock<History> = LazyLock::new(|| history().expect("a history"));

fn kind_of(path: &Path) -> Option<StoreFileKind> {
    StoreFileKind::of(path.file_name()?.to_str()?)
}

fn history() -> Outcome<History> {
    let disk = CrashStorage::new(0);
    let paths = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&paths);
    let options = hooked(&disk, move |call, path| {
        if matches!(call, "create_file" | "remove_file")
            || call == "rename" && path.extension() == Some("tmp".as_ref())
        {
            seen.lock().expect("no panic").insert(path.to_owned());
        }
        Ok(())
    });
    let options =
        options.set("redrive.checkpoint.min.bytes", 100).set("log.flush.offset.checkpoint.interval.ms", 1);

    let store = options.clone().open(DIR)?;
    store.topic("deleted", TopicConfig::partitions(1))?;
    store.delete_topic("deleted")?;
    store.topic(
        "events",
        TopicConfig::partitions(1).set("segment.bytes", 2000).set("index.interval.bytes", 200),
    )?;

    let table = store.topic("table", TopicConfig::partitions(1).compacted())?;
    write(&store, 0..20)?;
    table.compact()?;
    store.topic("table", TopicConfig::partitions(2))?;

    store.get_topic("events").ok_or("no topic")?.delete_records(0, 3)?;
    store.backup("/data/backup")?;
    store.close()?;

    let earlier = run(&disk, &options, 20..40, Ending::Closed)?;
    let closed = run(&disk, &options, 40..60, Ending::Closed)?;
    let killed = run(&disk, &options, 60..80, Ending::Killed)?;
    let mut paths = paths.lock().expect("no panic").clone();
    paths.extend([&earlier, &closed, &killed].into_iter().flat_map(Image::keys).cloned());
    Ok(History { paths, earlier, closed, killed })
}

/// Opens the store, writes some rounds, and returns the files that are left after `ending`.
fn run(disk: &CrashStorage, options: &StoreOptions, rounds: Range<u32>, ending: Ending) -> Outcome<Image> {
    let store = options.clone().open(DIR)?;
    // The cleaner keeps an estimate only for a log of more than a megabyte.
    let large = store.topic("large", TopicConfig::partitions(1).compacted())?;
    for number in large.offsets(0)?.end..15 {
        large.append(0, number.to_string(), vec![7; 100_000])?;
    }

    write(&store, rounds)?;
    let id_offsets = Some(StoreFileKind::Checkpoint(Checkpoint::IdOffsets));
    eventually(|| capture(disk).keys().any(|path| kind_of(path) == id_offsets));

    ending.apply(disk, &store)?;
    Ok(capture(disk))
}

/// Commits one transaction and aborts another in each round.
fn write(store: &Store, rounds: Range<u32>) -> Outcome {
    let events = store.get_topic("events").ok_or("no topic")?;
    let table = store.get_topic("table").ok_or("no topic")?;
    let broker = store.broker();
    for round in rounds {
        let id = format!("id-{}", round % IDS);
        let key = format!("key-{}", round % 13);
        let mut txn = store.producer(&id)?.begin()?;
        txn.send(&events, 0, &key, round.to_string())?;
        txn.send(&table, table.partition_for(&key), &key, round.to_string())?;
        txn.set_position(&id, &events, 0, round.into())?;
        txn.commit()?;

        // The next initialization aborts this transaction.
        let mut aborted = batch(init(&broker, b"aborts")?, &key, "aborted");
        append_as_client(&broker, &events.partition(0)?, &mut aborted, b"aborts", V2)?;
    }
    init(&broker, b"aborts")?;
    Ok(table.table()?.checkpoint()?)
}

/// Opens a copy of the files, and reads its records, tables, transactional ids and positions.
fn answers(image: &Image) -> Outcome<Vec<String>> {
    let store = on(&restore(image)).open(DIR)?;
    let events = store.get_topic("events").ok_or("no topic")?;
    let mut answers = values(&events, 0);

    let table = store.get_topic("table").ok_or("no topic")?.table()?;
    for key in 0..13 {
        answers.push(text(table.get(format!("key-{key}"))?.as_deref()));
    }

    for id in (0..IDS).map(|number| format!("id-{number}")) {
        let found = block_on(store.broker().describe_transaction(id.as_bytes()))?;
        let position = store.position(&id, &events, 0)?;
        answers.push(format!("{:?} {:?} {position:?}", found.producer(), found.state()));
    }

    answers.push(store.get_topic("large").ok_or("no topic")?.table()?.len()?.to_string());
    store.close()?;
    Ok(answers)
}

#[test]
fn a_store_writes_all_listed_files_and_no_others() {
    let mut kinds = BTreeSet::from_iter(AFTER_RARE_EVENTS.iter().copied());
    // Only a bare log creates this one.
    kinds.insert(StoreFileKind::Unreplicated);
    for path in &HISTORY.paths {
        kinds.insert(kind_of(path).unwrap_or_else(|| panic!("add {} to StoreFileKind", path.display())));
    }
    assert_eq!(kinds, StoreFileKind::ALL.iter().copied().collect());

    for name in ["redrive-new-cache", "redrive-new-cache.tmp", "00000000000000000000.bloom", "notes.log"] {
        assert_eq!(StoreFileKind::of(name), None, "{name}");
    }
}

/// The damaged versions of a file. `None` is a deleted file.
fn damaged_versions(path: &Path, bytes: &[u8]) -> Vec<(String, Option<Vec<u8>>)> {
    let mut versions = vec![
        ("deleted".to_owned(), None),
        ("truncated".to_owned(), Some(bytes[..bytes.len() / 2].to_vec())),
        ("zeroed".to_owned(), Some(vec![0; bytes.len()])),
        ("rolled back".to_owned(), HISTORY.earlier.get(path).cloned()),
    ];
    for position in (0..bytes.len()).rev().step_by(bytes.len() / scaled(3, 100) + 1) {
        let mut flipped = bytes.to_vec();
        flipped[position] ^= 1;
        versions.push((format!("flipped at {position}"), Some(flipped)));
    }
    versions
}

#[test]
fn damage_to_a_replaceable_file_changes_no_answer() -> Outcome {
    let is_replaceable = |kind: &StoreFileKind| {
        matches!(kind.facts().after_damage, AfterDamage::Rebuilt | AfterDamage::Restored)
    };
    let kinds = BTreeSet::from_iter(StoreFileKind::ALL.iter().copied().filter(is_replaceable));
    let mut damaged_kinds = BTreeSet::new();

    for (ending, image) in [("closed", &HISTORY.closed), ("killed", &HISTORY.killed)] {
        // The expected answers come from the logs, without any checkpoint.
        let mut replayed = image.clone();
        replayed.retain(|path, _| !matches!(kind_of(path), Some(StoreFileKind::Checkpoint(_))));
        let expected = answers(&replayed)?;

        // Damage the largest file of each kind, preferably one of `events`.
        for &kind in &kinds {
            let files = image.iter().filter(|(path, _)| kind_of(path) == Some(kind));
            let Some((path, bytes)) =
                files.max_by_key(|(path, bytes)| (path.starts_with("events-0"), bytes.len()))
            else {
                continue;
            };
            damaged_kinds.insert(kind);

            for (fault, version) in damaged_versions(path, bytes) {
                let case = format!("{ending}: {} {fault}", path.display());
                let mut damaged = image.clone();
                damaged.remove(path);
                damaged.extend(version.map(|bytes| (path.clone(), bytes)));
                assert_eq!(
                    answers(&damaged).map_err(|error| format!("{case}: {error}"))?,
                    expected,
                    "{case}"
                );
            }
        }
    }
    assert_eq!(damaged_kinds, kinds);
    Ok(())
}
