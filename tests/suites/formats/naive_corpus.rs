//! The reference model against the logs of real brokers, and the corpus against its own checksums.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use redrive_tests::corpus::{self, Case, TRANSACTION_STATE};
use redrive_tests::files::{files_below, read_tree};
use redrive_tests::naive::{self, NaiveMap, NaiveOptions, Reason};

/// The one case whose transaction log ends within a batch.
const TORN: &str = "unclean-torn-txn-state";

/// Loads the transaction log of a case; every partition must load.
fn load(case: &Case, options: &NaiveOptions) -> BTreeMap<i32, NaiveMap> {
    let partitions =
        naive::load_root(&case.data_dirs[0], TRANSACTION_STATE, options).expect("a readable root");
    let loaded = partitions.into_iter().map(|(partition, result)| match result {
        Ok(map) => (partition, map),
        Err(error) => panic!("{}: {error}", case.name),
    });
    loaded.collect()
}

fn options(case: &Case) -> NaiveOptions {
    NaiveOptions { readable_prefix: case.name == TORN, ..NaiveOptions::default() }
}

#[test]
fn every_map_equals_kafkas() {
    let mut with_map = 0;
    let mut ids = 0;
    for case in corpus::cases() {
        let Some(expected) = case.map() else { continue };
        let loaded = corpus::map_entries(&load(&case, &options(&case)));
        assert_eq!(loaded.len(), expected.len(), "{}", case.name);
        for (loaded, expected) in loaded.iter().zip(&expected) {
            assert_eq!(loaded, expected, "{}", case.name);
        }
        with_map += 1;
        ids += expected.len();
    }
    assert_eq!(with_map, 23, "cases with a map");
    assert_eq!(ids, 6660, "ids in those maps");
}

#[test]
fn every_count_equals_kafkas() {
    let mut compared = 0;
    for case in corpus::cases() {
        let expected = &case.info["transactionLog"];
        if expected.is_null() {
            continue;
        }

        let loaded = load(&case, &options(&case));
        let sum = |count: fn(&NaiveMap) -> u64| -> Option<u64> { Some(loaded.values().map(count).sum()) };
        for (member, found) in [
            ("segments", sum(|map| map.segments)),
            ("batches", sum(|map| map.batches)),
            ("emptyBatches", sum(|map| map.empty_batches)),
            ("records", sum(|map| map.records)),
            ("tombstoneRecords", sum(|map| map.tombstones)),
        ] {
            assert_eq!(found, expected[member].as_u64(), "{}: {member}", case.name);
        }
        let unusual = sum(|map| map.control_batches + map.unknown_keys + map.unknown_values);
        assert_eq!(unusual, Some(0), "{}", case.name);

        let gaps = sum(|map| map.offset_gaps);
        let kafkas_gaps = expected["offsetGaps"].as_u64();
        if expected["batches"] == expected["records"] {
            assert_eq!(gaps, kafkas_gaps, "{}: gaps", case.name);
        } else {
            // The oracle also counts gaps inside a batch.
            assert!(gaps <= kafkas_gaps, "{}: {gaps:?} and {kafkas_gaps:?} gaps", case.name);
        }
        compared += 1;
    }
    assert_eq!(compared, 23);
}

#[test]
fn a_small_buffer_gives_the_same_map() {
    for name in ["txn-state-mixed", "txn-state-expired-0-before", TORN] {
        let case = corpus::case(name);
        let whole = load(&case, &options(&case));
        for read_bytes in [1, 100, 4096] {
            let in_pieces = load(&case, &NaiveOptions { read_bytes, ..options(&case) });
            assert_eq!(in_pieces, whole, "{name}, {read_bytes}");
        }
    }
}

#[test]
fn a_torn_tail_is_refused_or_reported() {
    let case = corpus::case(TORN);
    let strict = naive::load_root(&case.data_dirs[0], TRANSACTION_STATE, &NaiveOptions::default());
    let error = strict.expect("a readable root").remove(&0).expect("partition 0").expect_err("a torn tail");
    assert!(matches!(error.reason, Reason::Truncated { bytes: 1.. }), "{error}");

    let tail = load(&case, &options(&case)).remove(&0).expect("partition 0").tail;
    assert_eq!(tail, Some(error.clone()));
    let length = fs::metadata(&error.path).expect("the segment").len();
    assert!(error.position < length, "{error}");
}

#[test]
fn the_corpus_has_exactly_the_files_of_its_checksum_list() {
    // The data of one case is outside the archive.
    let plain = Path::new(corpus::PLAIN_CASE).join("data");
    let root = corpus::case(corpus::PLAIN_CASE).oracle.join("../..");
    let path_of = |name: &Path| match name.strip_prefix(&plain) {
        Ok(rest) => corpus::plain_data_dir().join(rest),
        Err(_) => root.join(name),
    };

    let list = corpus::read_text(&corpus::fixtures().join("corpus.sha256")).expect("the list of checksums");
    let mut listed = BTreeSet::new();
    for line in list.lines() {
        let (checksum, name) = line.split_once("  ").expect("a checksum and a name");
        assert_eq!(corpus::sha256_of(&path_of(Path::new(name))), checksum, "{name}");
        listed.insert(PathBuf::from(name));
    }

    let mut found = names_below(&root);
    found.extend(names_below(&corpus::plain_data_dir()).iter().map(|name| plain.join(name)));
    found.remove(Path::new(".archive-sha256"));
    assert!(
        found == listed,
        "not on one side: {:?}",
        found.symmetric_difference(&listed).collect::<Vec<_>>()
    );
}

#[test]
fn corpus_md_has_the_checksums_of_the_packed_files() {
    let description = fs::read_to_string(corpus::fixtures().join("CORPUS.md")).expect("CORPUS.md");
    for file in ["corpus.tar.zst", "offsets.tar.zst", "vectors.json"] {
        let row = format!("| `{file}` | `{}` |", corpus::sha256_of(&corpus::fixtures().join(file)));
        assert!(description.contains(&row), "CORPUS.md lacks: {row}");
    }
}

#[test]
fn a_copy_of_a_case_is_complete_and_writable() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let case = corpus::case("txn-state-prepared");
    let copies = case.copy_to(dir.path()).expect("the copy");
    assert_eq!(copies, [dir.path().join("data"), dir.path().join("data-broker-2")]);

    for (copy, original) in copies.iter().zip(&case.data_dirs) {
        let originals = read_tree(original);
        assert!(!originals.is_empty());
        assert!(read_tree(copy) == originals, "{}", copy.display());

        for name in originals.into_keys() {
            fs::write(copy.join(&name), b"changed").expect("copies are writable");
        }
    }
}

/// The paths of the files below `dir`, relative to it.
fn names_below(dir: &Path) -> BTreeSet<PathBuf> {
    files_below(dir).iter().map(|path| path.strip_prefix(dir).expect("inside").to_owned()).collect()
}
