//! `redrive recover` on real directories: it must match a broker's recovery, a dry run must predict it, and it must
//! survive being killed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, SystemTime};

use redrive::io::{FileSystem, Storage};
use redrive_tests::corpus::{self, Case};
use redrive_tests::files::{copy_tree, files_in, paths_below, paths_in, read_tree};
use redrive_tests::logs::{BatchSpec, CONTROL};
use redrive_tests::scale::{scaled, scratch_dir};
use serde_json::Value;
use tempfile::TempDir;

use crate::common::{
    self, Run, TestResult, assert_contains, command, copy_of, data, edit_file, finish, mark_clean_shutdown,
    redrive_on, write_file, write_identity, write_topic,
};

fn run(root: &Path, options: &[&str]) -> Run {
    redrive_on("recover", root, options)
}

/// The bytes of files, by relative path.
type Files = BTreeMap<String, Vec<u8>>;

/// The files below a directory, except redrive's own.
fn files(dir: &Path) -> Files {
    let named = read_tree(dir).into_iter().map(|(path, bytes)| (path.to_string_lossy().into_owned(), bytes));
    // Brokers do not write these files.
    named.filter(|(name, _)| !name.contains("redrive-")).collect()
}

/// The modification time of each file and directory.
fn times(dir: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let modified = |path: &Path| fs::metadata(path).and_then(|file| file.modified()).expect("a time");
    let paths = paths_below(dir).into_iter().chain([dir.to_path_buf()]);
    paths.map(|path| (path.clone(), modified(&path))).collect()
}

/// Makes a dry run, and asserts that it changes nothing.
#[track_caller]
fn dry_run(root: &Path, options: &[&str]) -> Run {
    let before = (files(root), times(root));
    let run = run(root, &[&["--dry-run"], options].concat());
    assert!(before == (files(root), times(root)), "a dry run changed something");
    run
}

/// Recovers a copy in each output format. Checks that a dry run predicts the result, and finds nothing to do
/// afterwards. `make` creates each copy. Returns the JSON report and a recovered copy.
#[track_caller]
fn recover_in_every_format(
    make: &dyn Fn() -> (TempDir, PathBuf),
    options: &[&str],
) -> (Value, TempDir, PathBuf) {
    let mut last = None;
    for format in ["text", "ndjson", "json"] {
        let (dir, root) = make();
        let options = [options, &["--format", format, "--threads", "2"]].concat();
        let dry = dry_run(&root, &options);
        let real = run(&root, &[&["--in-place"], &options[..]].concat());

        // Only the text format words a prediction differently.
        assert_eq!(
            (&dry.text().replace("would be ", ""), dry.code),
            (&real.text().replace("would be ", ""), real.code),
            "{real:?}"
        );
        assert_eq!(dry.text() != real.text(), format == "text");
        assert!(real.stderr.is_empty() || format == "ndjson", "{real:?}");
        assert_eq!(dry.stderr.contains("nothing was changed"), format == "text");

        let has_refused = real.text().contains("refused:") || real.text().contains("\"outcome\":\"refused\"");
        if !has_refused {
            let again = dry_run(&root, &["--format", "json"]);
            let report = again.json();
            assert_eq!((report["partitionsChanged"].as_u64(), again.code), (Some(0), Some(0)), "{again:?}");
            assert_eq!(report["cleanShutdown"], true);
            assert!(dry_run(&root, &[]).text().ends_with("\n  no repair was needed\n"));
        }

        last = Some((real, dir, root));
    }
    let (real, dir, root) = last.expect("three forms");
    let report = real.json();
    let is_fine = report["partitions"]
        .as_array()
        .expect("partitions")
        .iter()
        .all(|partition| partition["outcome"] == "recovered" && partition["lostRecords"] == false);
    real.expect(i32::from(!is_fine));
    (report, dir, root)
}

fn partition<'v>(report: &'v Value, topic: &str, number: i64) -> &'v Value {
    let all = report["partitions"].as_array().expect("partitions");
    let found = all.iter().find(|partition| partition["topic"] == topic && partition["partition"] == number);
    found.unwrap_or_else(|| panic!("no {topic}-{number} in {report}"))
}

const UNCLEAN: [&str; 4] =
    ["unclean-stop", "unclean-stop-small-index", "unclean-torn-data", "unclean-torn-txn-state"];

/// Compares the file sizes of the partition `dir` after our recovery with those after a broker's.
///
/// `oracle` maps file names to `[size before, size after]`, with null for an absent file. A file that it omits must keep
/// its size. Returns the number of its entries that were compared.
fn compare_sizes(case: &Case, dir: &str, oracle: &Value, before: &Files, after: &Files) -> usize {
    let oracle = oracle.as_object().expect("files");

    // The restarted broker completed transactions. For the segment that grew, only the original `.log` can be
    // compared.
    let grown_segment = oracle.iter().find_map(|(file, sizes)| {
        let base = file.strip_suffix(".log")?;
        (sizes[0].as_u64() < sizes[1].as_u64()).then_some(base)
    });
    let is_grown_log = |file: &str| grown_segment.is_some_and(|base| file == format!("{base}.log"));
    let is_compared = |file: &str| match (grown_segment, file.split_once('.')) {
        // The restarted broker added a leader epoch.
        _ if file == "leader-epoch-checkpoint" => false,
        (Some(grown), Some((base, suffix))) => base < grown || suffix == "log",
        _ => true,
    };

    let sizes_in = |files: &Files| -> BTreeMap<String, usize> {
        let own = files.iter().filter_map(|(path, bytes)| {
            Some((path.strip_prefix(&format!("{dir}/"))?.to_owned(), bytes.len()))
        });
        own.filter(|(file, _)| is_compared(file)).collect()
    };

    let mut expected = sizes_in(before);
    let mut compared = 0;
    for (file, sizes) in oracle.iter().filter(|(file, _)| is_compared(file) && !is_grown_log(file)) {
        match sizes[1].as_u64() {
            Some(size) => expected.insert(file.clone(), size as usize),
            None => expected.remove(file),
        };
        compared += 1;
    }
    assert_eq!(sizes_in(after), expected, "{}/{dir}", case.name);
    compared
}

/// Compares file sizes and log offsets with those after a broker recovered the same directory.
#[test]
fn recovered_directories_match_a_brokers_recovery() {
    let mut compared = 0;
    let mut truncations = 0;
    for name in UNCLEAN {
        let case = corpus::case(name);
        let (report, _dir, root) = recover_in_every_format(&|| copy_of(name), &[]);

        let sizes = case.oracle_json("file-sizes-before-and-after-recovery.json").expect("sizes");
        let before = files(&case.data_dirs[0]);
        let after = files(&root);
        for (dir, expected) in sizes["partitions"].as_object().expect("partitions") {
            compared += compare_sizes(&case, dir, expected, &before, &after);
        }

        let offsets = case.oracle_json("offsets.json").expect("offsets");
        for (partition, expected) in offsets.as_object().expect("partitions") {
            let (topic, number) = partition.rsplit_once('-').expect("a partition");
            let found = self::partition(&report, topic, number.parse().expect("a number"));
            assert_eq!(found["logEndOffset"], expected["latest_read_uncommitted"], "{name}/{partition}");
            assert_eq!(found["logStartOffset"], expected["earliest"], "{name}/{partition}");
        }

        assert_eq!(report["cleanShutdown"], false);
        truncations += report["segmentsCut"].as_u64().expect("a number");
        // The marker has no broker epoch, because recovery cannot prove that nothing was lost.
        assert_eq!(after[".kafka_cleanshutdown"], b"{\"version\":0,\"brokerEpoch\":-1}");
        assert!(after.keys().all(|file| !file.ends_with(".deleted") && !file.ends_with(".tmp")));
    }

    // Each of the two torn cases has one truncation.
    assert!(compared > 30 && truncations == 2, "{compared} sizes, {truncations} truncations");
}

#[test]
fn a_truncation_is_reported_with_its_offset_position_and_size() {
    let (_dir, root) = copy_of("unclean-torn-data");
    let text = dry_run(&root, &[]);
    let line = "    would be truncated: 00000000000000000000.log at offset 49, byte 289,966, 150,000 bytes: ";
    text.prints("orders-0  offsets 0 to 49\n");
    text.prints(line);
    assert!(text.text().ends_with("  1 segment would be truncated by 150,000 bytes\n"), "{}", text.text());

    let report = dry_run(&root, &["--format", "json"]).json();
    let segment = &partition(&report, "orders", 0)["segments"][0];
    assert_eq!(segment["why"], "unclean");

    let cut = &segment["cut"];
    assert_eq!(
        (cut["offset"].as_i64(), cut["position"].as_i64(), cut["bytes"].as_i64()),
        (Some(49), Some(289_966), Some(150_000))
    );
    assert!(cut["reason"].as_str().is_some_and(|reason| !reason.is_empty()));
    assert_eq!(report["segmentsCut"], 1);
    assert_eq!(report["bytesCut"], 150_000);

    let lines = dry_run(&root, &["--format", "ndjson"]);
    assert_eq!(Value::from(lines.lines()), report["partitions"]);
}

fn base_offset(path: &Path) -> i64 {
    path.file_stem().and_then(|stem| stem.to_str()).and_then(|stem| stem.parse().ok()).expect("an offset")
}

#[test]
fn segments_after_a_truncation_are_deleted() {
    // A bit flips in the third segment from the end.
    let make = || {
        let (dir, root) = copy_of("unclean-stop");
        let logs = files_in(&root.join("events-0"), "log");
        let damaged = &logs[logs.len() - 3];
        let mut bytes = fs::read(damaged).expect("a log");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        write_file(damaged, bytes);
        (dir, root)
    };

    let (_clean, root) = make();
    let before = files_in(&root.join("events-0"), "log");
    let size_of =
        |files: Vec<PathBuf>| files.iter().map(|file| fs::metadata(file).expect("there").len()).sum::<u64>();
    let bytes_before = size_of(before.clone());
    let (report, _dir, root) = recover_in_every_format(&make, &["--accept-data-loss"]);
    let mut kept = paths_below(&root.join("events-0"));
    kept.retain(|path| path.to_string_lossy().contains("redrive-removed-"));
    assert_eq!(size_of(kept) + size_of(files_in(&root.join("events-0"), "log")), bytes_before);

    let events = partition(&report, "events", 0);
    let gone: Vec<i64> = before[before.len() - 2..].iter().map(|path| base_offset(path)).collect();
    assert_eq!(events["dropped"], Value::from(gone));
    assert_eq!(report["segmentsDropped"], 2);

    let last = events["segments"].as_array().and_then(|segments| segments.last()).expect("a segment");
    assert_eq!(last["baseOffset"].as_i64(), Some(base_offset(&before[before.len() - 3])));
    assert_eq!(last["cut"]["offset"], events["logEndOffset"]);

    let after = files_in(&root.join("events-0"), "log");
    assert_eq!(after.len(), before.len() - 2);
    let size = fs::metadata(&after[after.len() - 1]).expect("there").len();
    assert_eq!(last["cut"]["position"].as_u64(), Some(size));

    let (_dir, root) = make();
    let text = dry_run(&root, &[]).text().to_owned();
    assert!(text.contains("    later segments would be deleted, by base offset: "), "{text}");
    assert_contains(&text, "1 segment would be truncated");
    assert_contains(&text, " · 2 segments would be deleted\n");
}

#[test]
fn only_a_torn_tail_is_removed_without_consent() {
    // The log has three batches of equal size. Each row has its damage, the recovery point, and whether that is torn.
    type Damage = fn(&mut Vec<u8>, usize);
    let cases: [(&str, Damage, Option<i64>, bool); 11] = [
        ("the last batch is incomplete", |log, _| _ = log.pop(), None, true),
        ("zeros follow the batches", |log, _| log.extend([0; 100]), Some(3), true),
        ("an unflushed last batch is corrupt", |log, size| log[3 * size - 2] ^= 1, Some(2), true),
        ("a flushed last batch is corrupt", |log, size| log[3 * size - 2] ^= 1, Some(3), false),
        ("a flushed last batch is incomplete", |log, _| _ = log.pop(), Some(3), false),
        ("a flushed last batch has no header", |log, size| log[2 * size..][..20].fill(0), Some(3), false),
        ("the last batch is corrupt and may be flushed", |log, size| log[3 * size - 2] ^= 1, None, false),
        ("an intact batch follows a corrupt one", |log, size| log[2 * size - 2] ^= 1, Some(0), false),
        ("an intact batch follows zeros", |log, size| log[size..2 * size].fill(0), Some(0), false),
        ("a length hides the next batch", |log, size| log[size + 9] ^= 1, Some(0), false),
        ("only the last batch's length is wrong", |log, size| log[2 * size + 9] ^= 1, Some(0), false),
    ];
    for (case, damage, recovery_point, is_torn) in cases {
        for name in ["orders-0".to_owned(), format!("orders-0.{:a<32}-future", "")] {
            let dir = scratch_dir().unwrap();
            let batches =
                [0, 1, 2].map(|offset| BatchSpec::single(offset, b"k".to_vec(), Some(b"value".to_vec())));
            let segment = write_topic(dir.path(), &name, &batches);
            write_topic(dir.path(), "other-0", &batches);
            let mut log = fs::read(&segment).unwrap();
            damage(&mut log, batches[0].encode().len());
            write_file(&segment, &log);
            if let Some(offset) = recovery_point {
                let checkpoint = format!("0\n1\norders 0 {offset}\n");
                write_file(dir.path().join("recovery-point-offset-checkpoint"), checkpoint);
            }

            let before = common::files(dir.path());
            assert_eq!(
                dry_run(dir.path(), &[]).stderr.contains("--accept-data-loss"),
                !is_torn,
                "{name}: {case}"
            );
            let plain = run(dir.path(), &["--in-place"]);
            assert_eq!(
                plain.code == Some(3) && before == common::files(dir.path()),
                !is_torn,
                "{case}: {plain:?}"
            );

            run(dir.path(), &["--in-place", "--accept-data-loss"]);
            let left = fs::read(&segment).unwrap();
            let kept = fs::read(segment.with_file_name(format!(
                "redrive-removed-{:020}-from-byte-{}",
                0,
                left.len()
            )));
            assert!(left.len() < log.len(), "{name}: {case}");
            assert_eq!(
                kept.ok().map(|kept| [left, kept].concat()),
                (!is_torn).then_some(log),
                "{name}: {case}"
            );
        }
    }
}

#[test]
fn a_clean_shutdown_without_a_recovery_point_makes_an_incomplete_batch_need_consent() {
    let dir = scratch_dir().unwrap();
    let batches = [0, 1, 2].map(|offset| BatchSpec::single(offset, b"k".to_vec(), Some(b"value".to_vec())));
    let segment = write_topic(dir.path(), "orders-0", &batches);
    edit_file(&segment, |log| _ = log.pop());
    mark_clean_shutdown(dir.path());
    let before = common::files(dir.path());

    run(dir.path(), &["--in-place"])
        .expect(3)
        .warns("of orders-0, from offset 2")
        .warns("--accept-data-loss");
    assert!(before == common::files(dir.path()));

    run(dir.path(), &["--in-place", "--accept-data-loss"]).expect(1);
    let left = fs::read(&segment).unwrap();
    let kept = segment.with_file_name(format!("redrive-removed-{:020}-from-byte-{}", 0, left.len()));
    assert_eq!([left, fs::read(kept).unwrap()].concat(), before[&segment]);
}

#[test]
fn a_log_that_ends_below_its_start_is_emptied_only_with_reset() {
    let make = || {
        let (dir, root) = copy_of("unclean-torn-data");
        write_file(root.join("log-start-offset-checkpoint"), "0\n1\norders 0 1000\n");
        (dir, root)
    };
    let (report, _dir, root) = recover_in_every_format(&make, &[]);
    let orders = partition(&report, "orders", 0);
    assert_eq!(orders["outcome"], "refused");
    assert_eq!(report["partitionsRefused"], 1);
    assert_eq!(orders["error"]["kind"], "ends-below-log-start");
    assert_eq!(partition(&report, "__transaction_state", 0)["outcome"], "recovered");
    assert!(!root.join(".kafka_cleanshutdown").exists());

    let text = dry_run(&root, &[]).text().to_owned();
    assert!(text.contains("orders-0  refused: ") && text.contains("--reset empties it"), "{text}");

    let (report, _dir, root) = recover_in_every_format(&make, &["--reset"]);
    let orders = partition(&report, "orders", 0);
    assert_eq!(orders["wasReset"], true);
    assert_eq!(report["logsReset"], 1);
    assert_eq!(orders["logStartOffset"], 1000);
    assert_eq!(orders["logEndOffset"], 1000);
    assert_eq!(files_in(&root.join("orders-0"), "log"), [root.join("orders-0/00000000000000001000.log")]);
    let kept =
        fs::read(root.join("orders-0/redrive-removed-00000000000000000000-from-byte-0")).expect("a copy");
    assert!(
        kept == files(&corpus::case("unclean-torn-data").data_dirs[0])["orders-0/00000000000000000000.log"]
    );
}

#[test]
fn leftover_files_and_a_corrupt_snapshot_are_cleaned_up_without_loss() {
    let make = || {
        let (dir, root) = copy_of("unclean-stop");
        let events = root.join("events-0");
        let base = base_offset(files_in(&events, "log").last().expect("segments"));
        for (offset, suffix) in [(99, "log.deleted"), (98, "index.deleted"), (97, "log.cleaned")] {
            write_file(events.join(format!("{offset:020}.{suffix}")), "old");
        }
        write_file(events.join(format!("{base:020}.snapshot")), "no snapshot");
        (dir, root)
    };

    let (report, _dir, root) = recover_in_every_format(&make, &[]);
    let events = partition(&report, "events", 0);
    let tidied = events["tidied"].as_array().expect("names");
    assert_eq!(tidied.len(), 3, "{tidied:?}");
    assert!(tidied.contains(&"00000000000000000099.log.deleted".into()));
    assert!(files(&root).keys().all(|name| !name.ends_with(".deleted") && !name.ends_with(".cleaned")));
    assert_eq!(events["lostRecords"], false);
    assert_eq!(events["changed"], true);

    let (_dir, root) = make();
    let text = dry_run(&root, &[]).text().to_owned();
    assert!(text.contains("    leftover files would be cleaned up: "), "{text}");
    assert!(text.ends_with("\n  would be recovered, no record lost\n"), "{text}");
}

#[test]
fn a_cleanly_closed_directory_is_unchanged_and_keeps_its_broker_epoch() {
    let (_dir, root) = copy_of(corpus::PLAIN_CASE);
    let before = files(&root);
    let mark = before.get(".kafka_cleanshutdown").expect("a clean shutdown");
    assert!(!String::from_utf8_lossy(mark).contains("-1"), "the epoch of a broker");

    let run = run(&root, &["--in-place"]);
    assert_eq!((run.code, &run.stderr[..]), (Some(0), ""));
    assert!(
        run.text().contains("was cleanly shut down") && run.text().ends_with("  no repair was needed\n"),
        "{run:?}"
    );

    let after = files(&root);
    for (name, bytes) in &before {
        if name.ends_with("-checkpoint") && !name.contains('/') {
            // The lines may be reordered.
            let lines = |bytes: &[u8]| {
                let mut lines: Vec<_> = bytes.split(|&byte| byte == b'\n').map(<[u8]>::to_vec).collect();
                lines.sort();
                lines
            };
            assert_eq!(lines(&after[name]), lines(bytes), "{name}");
        } else {
            assert!(after.get(name) == Some(bytes), "{name}");
        }
    }

    let new: Vec<_> = after.keys().filter(|name| !before.contains_key(*name)).collect();
    assert!(new.iter().all(|name| *name == ".lock"), "{new:?}");
}

#[test]
fn a_torn_tail_after_a_clean_shutdown_is_truncated_and_clears_the_broker_epoch() {
    let make = || {
        let (dir, root) = copy_of(corpus::PLAIN_CASE);
        let log = longest_active_segment(&root);
        let bytes = fs::read(&log).expect("a log");
        // The tail is the beginning of a batch, above the recovery point.
        write_file(&log, [&bytes[..], &bytes[..70]].concat());
        (dir, root)
    };

    let (report, _dir, root) = recover_in_every_format(&make, &[]);
    let torn = longest_active_segment(&root);
    let dir = torn.parent().and_then(Path::file_name).and_then(|name| name.to_str()).expect("a directory");
    let (topic, number) = dir.rsplit_once('-').expect("a partition");
    let partition = partition(&report, topic, number.parse().expect("a number"));
    let segments = partition["segments"].as_array().expect("segments");
    assert_eq!(segments.len(), 1);
    assert_eq!(segments[0]["why"], "torn-tail");
    assert_eq!(report["cleanShutdown"], true);
    assert_eq!(report["segmentsRecovered"], 1);
    assert_eq!(segments[0]["cut"]["position"].as_u64(), Some(fs::metadata(&torn).expect("there").len()));
    assert_eq!(files(&root)[".kafka_cleanshutdown"], b"{\"version\":0,\"brokerEpoch\":-1}");
}

/// The longest of the partitions' last segments.
fn longest_active_segment(root: &Path) -> PathBuf {
    let dirs = fs::read_dir(root).expect("a root").map(|entry| entry.expect("an entry").path());
    let all = dirs.filter(|path| path.is_dir()).filter_map(|dir| files_in(&dir, "log").pop());
    let longest = all.max_by_key(|path| fs::metadata(path).expect("there").len());
    longest.expect("a log")
}

/// The index interval is a broker setting, which is unknown offline.
#[test]
fn index_options_control_the_rebuilt_indexes() {
    const OFFSET_ENTRY_BYTES: u64 = 8;
    const TIME_ENTRY_BYTES: u64 = 12;

    let (_dir, root) = copy_of("unclean-torn-data");
    let report = dry_run(&root, &["--format", "json"]).json();
    let batches = partition(&report, "orders", 0)["segments"][0]["batches"].as_u64().expect("a number");

    // Recovers a new copy, and counts the entries of its offset index and its time index.
    let entries = |options: &[&str]| {
        let (_dir, root) = copy_of("unclean-torn-data");
        run(&root, &[&["--in-place"], options].concat());
        let size = |name: &str| fs::metadata(root.join("orders-0").join(name)).expect("there").len();
        (
            size("00000000000000000000.index") / OFFSET_ENTRY_BYTES,
            size("00000000000000000000.timeindex") / TIME_ENTRY_BYTES,
        )
    };
    assert_eq!(entries(&[]), (1, 2));

    // The first batch never gets an entry.
    let (dense, _) = entries(&["--index-interval-bytes", "0"]);
    assert!(dense == batches - 1 && dense > 10, "{dense} of {batches}");

    let (offsets, times) = entries(&["--index-interval-bytes", "0", "--segment-index-bytes", "64"]);
    assert!(offsets <= 64 / OFFSET_ENTRY_BYTES && times <= 64 / TIME_ENTRY_BYTES, "{offsets}, {times}");
}

#[test]
fn locked_or_foreign_directories_and_bad_options_are_refused() {
    let (dir, root) = copy_of("unclean-torn-data");
    let lock = FileSystem.lock_file(&root.join(".lock")).expect("free");
    let before = (files(&root), times(&root));
    for mode in ["--in-place", "--dry-run"] {
        let held = run(&root, &[mode]);
        assert_eq!((held.code, held.text()), (Some(3), ""), "{held:?}");
        held.warns("a running broker holds ");

        let one = run(&root.join("orders-0"), &[mode]);
        one.expect(2).warns("directory of one partition");

        let missing = dir.path().join("missing");
        run(&missing, &[mode]).expect(3);
        assert!(!missing.exists());
        let foreign = dir.path().join("foreign");
        fs::create_dir_all(foreign.join("pictures")).expect("made");
        run(&foreign, &[mode]).expect(3);
        assert_eq!(fs::read_dir(&foreign).expect("a directory").count(), 1);
    }
    assert!(before == (files(&root), times(&root)));

    // Without the lock, the dry run gets as far as the torn tail.
    drop(lock);
    run(&root, &["--dry-run"]).expect(1);

    for options in [
        &[][..],
        &["--in-place", "--dry-run"],
        &["--dry-run", "--segment-index-bytes", "8"],
        &["--dry-run", "--index-interval-bytes", "4294967295"],
        &["--dry-run", "--threads", "0"],
    ] {
        assert_eq!(run(&root, options).code, Some(2), "{options:?}");
    }
}

/// As if the first was killed before it wrote the marker. Old producers must not expire either.
#[test]
fn a_second_recovery_changes_nothing() {
    let (_dir, root) = copy_of("unclean-stop");
    run(&root, &["--in-place"]).expect(0);
    let recovered = files(&root);
    fs::remove_file(root.join(".kafka_cleanshutdown")).expect("it was there");
    run(&root, &["--in-place"]).expect(0);
    assert!(files(&root) == recovered);
}

/// An uncleanly stopped directory with extra partitions, so that its recovery lasts long enough to be killed.
fn copy_with_many_partitions() -> (TempDir, PathBuf) {
    const COPIES: usize = 12;
    let (dir, root) = copy_of(scaled("unclean-stop-small-index", "unclean-stop"));
    let torn = corpus::case("unclean-torn-data");
    for number in 2..=COPIES {
        // Intact and torn partitions alternate.
        let from = match number % 2 {
            0 => root.join("events-0"),
            _ => torn.data_dirs[0].join("orders-0"),
        };
        copy_tree(&from, &root.join(format!("events-{number}"))).expect("copied");
    }
    (dir, root)
}

#[test]
fn a_killed_recovery_can_be_rerun_with_the_same_result() {
    const MAX_SWEEPS: u32 = 6;
    // The kills of a sweep are spread evenly over the duration of a recovery.
    let kills_per_sweep = scaled(4, 8);

    let (_whole, root) = copy_with_many_partitions();
    let begun = SystemTime::now();
    run(&root, &["--in-place", "--threads=1"]).expect(1);

    let took = begun.elapsed().expect("a monotonic clock");
    let expected = files(&root);

    // On a busy machine all kills of a sweep may miss. Each further sweep halves the delays.
    let mut interrupted = 0;
    for round in 0..MAX_SWEEPS * kills_per_sweep {
        let sweep = round / kills_per_sweep;
        let step = round % kills_per_sweep;
        if sweep > 0 && interrupted > 0 {
            break;
        }
        let (_dir, root) = copy_with_many_partitions();
        let before = files(&root);
        let mut child = command();
        child.arg("recover").arg(&root).args(["--in-place", "--threads=1"]);
        let mut child = child.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started");

        // The lock file is recovery's first change.
        while !root.join(".lock").exists() && child.try_wait().expect("a child").is_none() {
            thread::sleep(Duration::from_micros(200));
        }
        thread::sleep(took * step / ((kills_per_sweep + 1) << sweep));
        child.kill().expect("killed or exited");
        child.wait().expect("a child");

        let is_closed = root.join(".kafka_cleanshutdown").exists();
        let is_begun = files(&root).iter().any(|(name, bytes)| {
            name.ends_with(".index") && before.get(name).is_some_and(|old| old.len() != bytes.len())
        });
        interrupted += usize::from(is_begun && !is_closed);

        // The status is 1 if a torn partition was still to be truncated.
        assert!(matches!(run(&root, &["--in-place"]).code, Some(0 | 1)));
        let after = files(&root);
        for (name, bytes) in &expected {
            assert!(after.get(name) == Some(bytes), "round {round}: {name}");
        }
        let more: Vec<_> = after.keys().filter(|name| !expected.contains_key(*name)).collect();
        assert!(more.is_empty(), "round {round}: {more:?}");
    }
    assert!(interrupted > 0, "no recovery was interrupted");
}

/// Copies the top-level files and the given partitions of a store whose journal is ahead of its three logs.
pub(crate) fn copy_of_journal_fixture(partitions: &[&str]) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let fixture = corpus::fixtures().join("journal-v1");
    for name in [""].iter().chain(partitions) {
        fs::create_dir_all(dir.path().join(name)).expect("a directory");
        for file in paths_in(&fixture.join(name)).into_iter().filter(|path| path.is_file()) {
            fs::copy(&file, dir.path().join(name).join(file.file_name().unwrap())).expect("a copy");
        }
    }
    dir
}

#[test]
fn records_that_are_only_in_a_stores_journal_are_reported_until_recovery_adds_them() {
    let dir = copy_of_journal_fixture(&["__transaction_state-0", "orders-0", "orders-1"]);
    let on = |name: &str, path: &str| finish(command().arg(name).arg(dir.path().join(path)));
    for (name, path) in
        [("list", ""), ("replay", ""), ("read", "orders-0"), ("dump", "orders-0/00000000000000000000.log")]
    {
        let warned = on(name, path).stderr;
        assert!(warned.contains("3 partitions, which are only in the store's journal"), "{name}: {warned}");
    }
    on("find-hanging", "").expect(3).prints("2 partitions not fully checked");
    on("verify", "").expect(1).prints("redrive recover");

    run(dir.path(), &["--in-place"]).expect(0);
    let read = on("read", "orders-0").expect(0);
    assert!(!read.stderr.contains("journal") && read.text().matches("key").count() >= 3, "{}", read.text());
}

#[test]
fn a_journal_with_records_of_a_missing_partition_needs_accept_data_loss() {
    let dir = copy_of_journal_fixture(&["orders-0", "orders-1"]);
    let refused = run(dir.path(), &["--in-place"]);
    assert!(refused.code != Some(0) && refused.stderr.contains("--accept-data-loss"), "{refused:?}");
    run(dir.path(), &["--in-place", "--accept-data-loss"]);
    run(dir.path(), &["--in-place"]).expect(0);
}

#[test]
fn a_partition_with_an_unknown_control_record_is_left_to_its_broker() {
    let dir = tempfile::tempdir().unwrap();
    for (name, code) in [("newer-0", 42), ("known-0", 2)] {
        // The key of a control record is a version and a type, of two bytes each.
        let control =
            BatchSpec { attributes: CONTROL, ..BatchSpec::single(1, vec![0, 0, 0, code], Some(vec![0, 0])) };
        write_topic(dir.path(), name, &[data(0, 7, &["value"]), control]);
    }

    let before = common::files(&dir.path().join("newer-0"));
    let run = finish(command().arg("recover").arg(dir.path()).arg("--in-place")).expect(1);
    run.says("offset 1 has a control record of the unknown type 42").says("1 partition refused");
    assert_eq!(common::files(&dir.path().join("newer-0")), before);
}

#[test]
fn a_damaged_store_is_refused_and_then_loses_only_the_batch_that_the_dry_run_lists() -> TestResult {
    let dir = scratch_dir()?;
    let store = redrive::Store::open(&dir)?;
    let orders = store.topic("orders", redrive::TopicConfig::partitions(1))?;
    for key in ["a", "b", "c"] {
        orders.append(0, key, [7; 5000])?;
    }
    store.close()?;

    // Each batch has a little over 5,000 bytes, so byte 7,000 is in the second.
    let path = dir.path().join("orders-0/00000000000000000000.log");
    let mut segment = fs::read(&path)?;
    segment[7000] ^= 1;
    fs::write(&path, &segment)?;
    let before = common::files(dir.path());

    run(dir.path(), &["--in-place"]).expect(3).warns("--accept-data-loss");

    let predicted = run(dir.path(), &["--dry-run", "--accept-data-loss"]).expect(1);
    predicted.says("would be lost: offset 1").says("older values").says("a transaction may be incomplete");
    assert!(common::files(dir.path()) == before);

    let report = run(dir.path(), &["--in-place", "--accept-data-loss", "--format", "json"]).json();
    assert_eq!(
        report["partitions"][1]["salvage"]["lostOffsets"],
        serde_json::json!([{"start": 1, "end": 2}])
    );

    let saved = fs::read(dir.path().join("orders-0/redrive-removed-offsets-1-2"))?;
    assert_eq!(Some(&saved[..]), segment.chunks(segment.len() / 3).nth(1));
    redrive_on("verify", dir.path(), &[]).expect(0);
    let store = redrive::Store::open(&dir)?;
    let records = store.get_topic("orders").ok_or("no topic")?.read_committed(0, ..)?;
    assert_eq!(records.map(|record| Ok(record?.offset())).collect::<redrive::Result<Vec<_>>>()?, [0, 2]);
    Ok(())
}

#[test]
fn a_leader_epoch_without_records_is_not_called_a_repair() {
    let dir = scratch_dir().expect("a directory");
    write_topic(dir.path(), "orders-0", &[data(0, 7, &["value"])]);
    run(dir.path(), &["--in-place"]).expect(0);

    // Epoch 2 starts at offset 1, which is the log end offset.
    write_file(dir.path().join("orders-0/leader-epoch-checkpoint"), "0\n2\n0 0\n2 1\n");
    let predicted = dry_run(dir.path(), &[]);
    assert!(predicted.code == Some(0) && !predicted.text().contains("repair"), "{predicted:?}");
    assert!(predicted.text().contains("modified in orders-0: leader-epoch-checkpoint"), "{predicted:?}");
}

#[test]
fn a_node_with_only_a_metadata_log_is_told_that_it_has_nothing_to_recover() {
    let dir = scratch_dir().unwrap();
    write_topic(dir.path(), "__cluster_metadata-0", &[data(0, 1, &["a"])]);
    write_identity(dir.path(), 1);
    let before = files(dir.path());

    for mode in ["--dry-run", "--in-place"] {
        let run = run(dir.path(), &[mode]);
        assert!(run.code == Some(3) && run.stderr.contains("has only KRaft's metadata log"), "{run:?}");
    }
    assert_eq!(files(dir.path()), before);
}
