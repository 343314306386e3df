//! Verification of files from real brokers and Kafka's classes, compared with Kafka's own results.
//!
//! A test vector's `loads` says whether Kafka could load its files, and `files_after` is what Kafka's recovery left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::Error;
use redrive::internals::verify::{FindingKind, Severity, Verify, VerifyReport};
use redrive::io::{FileSystem, Storage};
use redrive::testing::MemoryStorage;
use redrive_tests::files::{files_below, read_tree};
use redrive_tests::{corpus, vectors};

use super::root::{Root, found};

fn run(storage: Arc<dyn Storage>, root: &Path) -> VerifyReport {
    let verify = Verify::open(storage, [root]).expect("a log directory");
    verify.run(&AtomicBool::new(false), &mut |_| {}).expect("a report")
}

/// Adds files to the partition `orders-0`, from a test vector's file names and hex contents.
fn with_hex_files(root: Root, files: &serde_json::Value) -> Root {
    files.as_object().expect("files").iter().fold(root, |root, (name, hex)| {
        root.file(&format!("orders-0/{name}"), vectors::hex(hex.as_str().expect("hex")))
    })
}

/// Whether the file is an index whose last entry is all zeros.
fn is_padded(path: &Path, bytes: &[u8]) -> bool {
    let entry = match path.extension().and_then(|suffix| suffix.to_str()) {
        Some("index") => 8,
        Some("timeindex") => 12,
        _ => return false,
    };
    bytes.len() >= entry && bytes[bytes.len() - entry..].iter().all(|&byte| byte == 0)
}

/// Cleanly stopped brokers have no findings. Crashed ones have preallocated indexes, and two have a torn tail.
#[test]
fn directories_of_real_brokers_have_no_errors() {
    let mut clean = 0;
    let mut unclean = 0;
    let mut torn = 0;
    let mut compared = 0;
    for case in corpus::cases() {
        for root in &case.data_dirs {
            let report = run(Arc::new(FileSystem), root);
            let files = read_tree(root);

            let mut expected: BTreeSet<(PathBuf, &str)> = files
                .iter()
                .filter(|(path, bytes)| is_padded(path, bytes))
                .map(|(path, _)| (root.join(path), "preallocated"))
                .collect();
            if root.join(".kafka_cleanshutdown").exists() {
                assert!(expected.is_empty(), "{}", case.name);
                clean += 1;
            } else {
                assert!(!expected.is_empty(), "{}", case.name);
                unclean += 1;
            }
            if case.name.starts_with("unclean-torn-") {
                let partition =
                    if case.name.ends_with("data") { "orders-0" } else { "__transaction_state-0" };
                let path = root.join(partition).join("00000000000000000000.log");
                assert!(path.is_file(), "{}", case.name);
                expected.insert((path, "torn-tail"));
                torn += 1;
            }

            let found: BTreeSet<(PathBuf, &str)> =
                report.all_findings().map(|finding| (finding.path.clone(), finding.kind.name())).collect();
            assert_eq!(found, expected, "{}", case.name);
            assert_eq!(report.errors(), 0, "{}", case.name);
            assert!(report.all_findings().all(|finding| finding.is_repaired_at_start), "{}", case.name);

            let logs = files.keys().filter(|path| path.extension().is_some_and(|suffix| suffix == "log"));
            assert_eq!(report.counts().segments, logs.count() as u64, "{}", case.name);
            compared += report.counts().snapshots_compared;
        }
    }

    println!("{clean} clean, {unclean} unclean, {torn} torn, {compared} snapshots compared");
    assert!(
        clean >= 20 && unclean >= 10 && torn == 2 && compared >= 500,
        "{clean} {unclean} {torn} {compared}"
    );
}

#[test]
fn a_torn_tail_is_reported_where_the_broker_truncated() {
    for name in ["unclean-torn-data", "unclean-torn-txn-state"] {
        let case = corpus::case(name);
        let log = case.oracle_text("restart-log.txt").expect("the broker's log");
        let line = log.lines().find(|line| line.contains("Corruption found")).expect("a truncation");
        let (_, offset) = line.trim().rsplit_once(' ').expect("an offset");

        let report = run(Arc::new(FileSystem), &case.data_dirs[0]);
        let tails: Vec<_> =
            report.all_findings().filter(|finding| finding.kind.name() == "torn-tail").collect();
        let [tail] = tails[..] else { panic!("{tails:?}") };
        assert_eq!(tail.offset.map(|offset| offset.to_string()).as_deref(), Some(offset), "{name}");
        let partition = tail.topic_partition.as_ref().expect("a partition").to_string();
        assert!(line.contains(&format!("partition={partition},")), "{name}: {line}");

        let FindingKind::TornTail { bytes, .. } = tail.kind else { panic!("{tail}") };
        let position = tail.position.expect("a position");
        let file = tail.path.file_name().and_then(|name| name.to_str()).expect("a name");
        let sizes = case.oracle_json("file-sizes-before-and-after-recovery.json").expect("sizes");
        let sizes = &sizes["partitions"][&partition][file];
        assert_eq!(sizes[0].as_u64(), Some(position + bytes), "{name}");
        // The broker may have appended since.
        assert!(sizes[1].as_u64().is_some_and(|size| size >= position), "{name}: {sizes}");
    }
}

/// The indexes in `root` about which kafka-dump-log complained. `dir` has its output, in which a complaint about
/// `t-0/N.timeindex` is a file such as `t-0/N.timeindex.err.txt`.
fn indexes_rejected_by_dump_log(dir: &Path, root: &Path) -> BTreeSet<PathBuf> {
    // The tool also rejects a valid entry for an emptied batch, in which it finds no timestamp.
    let is_about_emptied_batches = |text: &[u8]| {
        let text = String::from_utf8_lossy(text);
        let mut times = text.lines().filter(|line| line.contains("Index timestamp:")).peekable();
        times.peek().is_some() && times.all(|line| line.ends_with("log timestamp: -1"))
    };

    let mut rejected = BTreeSet::new();
    for (path, text) in &read_tree(dir) {
        let name = path.to_str().expect("text");
        let Some((stem, suffix)) = name.split_once("index.") else { continue };
        if suffix.contains("err.txt") && !is_about_emptied_batches(text) {
            rejected.insert(root.join(format!("{stem}index")));
        }
    }
    rejected
}

#[test]
fn indexes_that_kafka_dump_log_rejects_are_reported_as_preallocated() {
    let mut complaints = 0;
    let mut preallocated = 0;
    for case in corpus::cases() {
        for (root, dump) in case.data_dirs.iter().zip(["dump", "dump-broker-2"]) {
            let dir = case.oracle.join(dump);
            if !dir.is_dir() {
                continue;
            }
            let expected = indexes_rejected_by_dump_log(&dir, root);
            complaints += expected.len();

            let report = run(Arc::new(FileSystem), root);
            let found: BTreeSet<PathBuf> = report
                .all_findings()
                .filter(|finding| finding.kind.name() == "preallocated")
                .map(|finding| finding.path.clone())
                .collect();
            preallocated += found.len();
            assert!(found.is_superset(&expected), "{}: {:?}", case.name, expected.difference(&found));

            // kafka-dump-log rejects a preallocated offset index only if that has no entries.
            let silent: Vec<_> = found.difference(&expected).collect();
            let is_offset_index = |path: &&PathBuf| path.extension().is_some_and(|suffix| suffix == "index");
            assert!(silent.iter().all(is_offset_index), "{}: {silent:?}", case.name);
        }
    }
    assert!(complaints >= 30, "{complaints} complaints, {preallocated} preallocated");
}

#[test]
fn segments_that_kafka_truncates_or_refuses_are_reported() {
    // The kinds of findings for each test vector.
    let expected: BTreeMap<&str, &[&str]> = [
        // A good batch follows, so this is no torn append.
        ("bad_crc_first", &["crc"][..]),
        ("bad_crc_second", &["crc", "epoch-goes-back"]),
        ("zero_tail", &["torn-tail"]),
        ("truncated_tail", &["torn-tail"]),
        ("length_13_second", &["torn-tail"]),
        ("codec_5", &["records"]),
        ("count_negative", &["bad-frame"]),
        ("magic_3", &["bad-frame"]),
        ("offsets_repeat_twice", &["offset-goes-back"]),
        ("offsets_repeat_three_times", &["offset-goes-back", "offset-goes-back"]),
        ("last_offset_below_base", &["bad-frame"]),
        ("first_offset_below_base", &["below-base"]),
        ("offset_overflow", &["out-of-reach"]),
        ("control_key_short", &["control-record", "producer"]),
        ("control_value_short_then_good", &["control-record", "producer"]),
        ("control_key_short_then_good", &["control-record", "producer"]),
        ("control_unknown_type_with_producer", &["producer"]),
        ("control_leader_change", &[]),
        ("nontransactional_in_transaction", &["producer"]),
        ("empty_control_unknown_producer", &[]),
        ("empty_data_unknown_producer", &[]),
        ("commit_same_epoch", &[]),
        ("abort_same_epoch", &[]),
        ("abort_bumped_epoch", &[]),
        ("abort_without_data", &[]),
        ("two_producers_interleaved", &[]),
        ("stale_epochs", &[]),
        ("legacy", &[]),
        ("leader_epochs", &["epoch-goes-back"]),
    ]
    .into();
    let cases = vectors::list("recovery_cases");
    assert_eq!(cases.len(), expected.len());

    let mut wrong = Vec::new();
    for vector in cases {
        let name = vector["name"].as_str().expect("a name");
        let segment = vector["segment_file"].as_str().expect("a file name");
        let log = vectors::bytes(vector, "hex").expect("a segment");
        let report = Root::default().file(&format!("orders-0/{segment}"), log).verify();

        // Only the log file was written, so its indexes are always missing.
        let kinds: Vec<_> = report
            .all_findings()
            .map(|finding| finding.kind.name())
            .filter(|kind| *kind != "missing-indexes")
            .collect();
        if kinds != expected[name] {
            wrong.push(format!("{name}: {:?}", found(&report)));
        }
        if vector["loads"] == false && report.errors() == 0 {
            wrong.push(format!("{name}: {:?}", report.partitions[0].findings));
        }

        // The recovered files have errors only if recovery kept an invalid batch.
        if !vector["files_after"].is_object() {
            continue;
        }
        let report = with_hex_files(Root::default().clean(), &vector["files_after"]).verify();

        let keeps_invalid_batch = [
            "codec_5",
            "count_negative",
            "magic_3",
            "first_offset_below_base",
            "offsets_repeat_twice",
            "leader_epochs",
        ]
        .contains(&name);
        if (report.errors() > 0) != keeps_invalid_batch {
            wrong.push(format!("{name}, recovered: {:?}", found(&report)));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn interrupted_swaps_and_odd_names_are_errors_only_if_kafka_cannot_load_them() {
    let expected: BTreeMap<&str, &[(&str, &str)]> = [
        (
            "orphan_indexes_and_missing_index",
            &[
                ("orders-0", "missing-indexes"),
                ("orders-0/00000000000000000050.index", "no-segment"),
                ("orders-0/00000000000000000060.txnindex", "no-segment"),
            ][..],
        ),
        ("missing_timeindex", &[("orders-0", "missing-indexes")]),
        ("zero_tail_clean", &[("orders-0/00000000000000000000.log", "longer-than-data")]),
        ("foreign_log_name", &[("orders-0/foo.log", "misleading-name")]),
    ]
    .into();

    let mut seen = 0;
    for vector in vectors::list("directory_cases") {
        let name = vector["name"].as_str().expect("a name");
        let root = with_hex_files(Root::default(), &vector["files_before"]);
        let report = if vector["clean_shutdown"] == true { root.clean() } else { root }.verify();
        let found = found(&report);
        match expected.get(name) {
            Some(expected) => {
                let found = Vec::from_iter(found.iter().map(|(path, kind)| (path.as_str(), *kind)));
                assert_eq!(found, *expected, "{name}");
                seen += 1;
            }
            // The other cases are interrupted swaps.
            None => {
                assert!(found.iter().any(|(_, kind)| *kind == "leftover"), "{name}: {found:?}");
                let errors: Vec<_> =
                    report.all_findings().filter(|finding| finding.severity == Severity::Error).collect();
                assert!(errors.is_empty(), "{name}: {errors:?}");
            }
        }

        assert_eq!(report.errors() > 0, vector["loads"] == false, "{name}: {found:?}");
        if vector["loads"] == true {
            let end = Some(report.partitions[0].log_end_offset.0);
            assert_eq!(end, vector["log_end_offset"].as_i64(), "{name}");
        }
    }
    assert_eq!(seen, expected.len());
}

#[test]
fn preallocated_indexes_are_errors_only_after_a_clean_shutdown() {
    let golden = vectors::group("golden_log_dir");
    let closed = with_hex_files(Root::default().clean(), &golden["closed"]);

    let report = closed.verify();
    assert_eq!(found(&report), []);
    let counts = report.counts();
    assert!(
        counts.segments >= 2 && counts.index_entries > 10 && counts.snapshots_compared >= 2,
        "{counts:?}"
    );

    // The same directory while its log was open, with preallocated indexes.
    let open = with_hex_files(closed, &golden["live"]);
    let padded = open.0.iter().filter(|(name, bytes)| is_padded(Path::new(name), bytes)).count();
    assert!(padded > 0);
    let kinds = |root: Root| Vec::from_iter(found(&root.verify()).into_iter().map(|(_, kind)| kind));
    assert_eq!(kinds(open.clone().crashed()), vec!["preallocated"; padded]);
    // After a clean shutdown a broker would read the zeros as entries.
    assert_eq!(kinds(open), vec!["padding"; padded]);
}

#[test]
fn verifying_a_crashed_directory_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let case = corpus::case("unclean-torn-data");
    let roots = case.copy_to(dir.path()).expect("a copy");
    let state = || {
        let times: Vec<_> = files_below(dir.path())
            .iter()
            .map(|path| fs::metadata(path).and_then(|file| file.modified()).expect("a time"))
            .collect();
        (read_tree(dir.path()), times)
    };

    let before = state();
    assert!(run(Arc::new(FileSystem), &roots[0]).notes() > 0);
    assert!(before == state());
}

#[test]
fn a_locked_directory_can_be_verified_filtered_and_cancelled() {
    let storage = MemoryStorage::new();
    let vector = vectors::named("recovery_cases", "two_producers_interleaved");
    for partition in ["a-0", "a-1", "b-0"] {
        let path = format!("/logs/{partition}/00000000000000000000.log");
        storage.write(path, vectors::bytes(vector, "hex").expect("a segment"));
    }
    storage.write("/logs/.lock", &b""[..]);
    storage.lock("/logs/.lock");
    let storage: Arc<dyn Storage> = Arc::new(storage);

    let report = run(Arc::clone(&storage), Path::new("/logs"));
    assert!(report.is_moving);
    assert_eq!(report.errors(), 0);
    assert_eq!(report.partitions.len(), 3);

    let open =
        || Verify::open(Arc::clone(&storage), [Path::new("/logs"), Path::new("/logs/a-0")]).expect("open");
    let names = |verify: Verify| -> Vec<String> {
        let mut done = 0;
        let report = verify
            .run(&AtomicBool::new(false), &mut |progress| {
                done = progress.partitions;
                assert!(progress.bytes <= progress.bytes_total);
            })
            .expect("a report");
        assert_eq!(done, report.partitions.len(), "the final progress report");
        report.partitions.iter().map(|partition| partition.topic_partition.to_string()).collect()
    };
    assert_eq!(names(open()), ["a-0", "a-1", "b-0"], "a directory that is given twice is checked once");
    assert_eq!(names(open().topic("a")), ["a-0", "a-1"]);
    assert_eq!(names(open().partitions(&[0])), ["a-0", "b-0"]);

    let cancelled = open().run(&AtomicBool::new(true), &mut |_| {});
    assert!(matches!(cancelled, Err(Error::Cancelled)));
}
