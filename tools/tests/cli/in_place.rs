//! Rules that hold for every command that changes a log directory.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use redrive_tests::corpus;

use crate::common::{Run, copy_of, data, files, finish, listing, redrive, write_file, write_topic};

const CLEAN_SHUTDOWN: &str = ".kafka_cleanshutdown";

// Command lines, in which `DIR` stands for the log directory.
const RECOVER: &str = "recover --in-place DIR";
const ABORT: &str = "abort --in-place DIR hang-0 --producer-id 8 --accept-data-loss";
const GENERATE: &str = "generate flink --ids 10 --accept-data-loss --into DIR";

/// Each command that writes, with the case of the corpus that it runs on, and its exit status.
const WRITERS: [(&str, &str, i32); 4] = [
    ("unclean-torn-data", RECOVER, 1),
    ("data-hanging", ABORT, 0),
    ("data-hanging", GENERATE, 0),
    ("data-hanging", "compact DIR --out DIR.compacted", 0),
];

// Arbitrary user and group ids.
const OWNER: u32 = 4711;
const GROUP: u32 = 4712;
const OTHER_USER: u32 = 4712;

fn words(line: &str, root: &Path) -> Vec<String> {
    line.split(' ').map(|word| word.replace("DIR", root.to_str().unwrap())).collect()
}

fn run(line: &str, root: &Path) -> Run {
    redrive(words(line, root))
}

/// A directory and every path below it.
fn tree(root: &Path) -> impl Iterator<Item = PathBuf> {
    listing(root).into_iter().map(|(path, ..)| path).chain([root.to_path_buf()])
}

#[test]
fn owner_and_mode_are_preserved() {
    let ownership = |path: &Path| {
        fs::metadata(path).map(|found| (found.uid(), found.gid(), found.mode() & 0o777)).unwrap()
    };
    let mode = |path: &Path| if path.is_dir() { 0o750 } else { 0o640 };
    for (case, line, code) in WRITERS {
        let (temp, root) = copy_of(case);
        for path in tree(temp.path()) {
            fs::set_permissions(&path, Permissions::from_mode(mode(&path))).unwrap();
            // Without root, the test checks only the modes.
            let _ = chown(&path, Some(OWNER), Some(GROUP));
        }

        let (user, group, _) = ownership(&root);
        run(line, &root).expect(code);
        for path in tree(temp.path()) {
            let expected = if path.extension() == Some("compacted".as_ref()) { 0o700 } else { mode(&path) };
            assert_eq!(ownership(&path), (user, group, expected), "{line}: {}", path.display());
        }
    }
}

#[test]
#[ignore = "needs root; run by .ci/run external"]
fn only_the_owner_or_root_may_write() {
    // The scratch directory may not allow the copy of the program to run.
    let temp = tempfile::tempdir().unwrap();
    let root = corpus::case("data-hanging").copy_to(temp.path()).unwrap().remove(0);
    for path in tree(&root) {
        chown(path, Some(OWNER), None).expect("this test needs root");
    }

    // The build directory may be private. A copy made by a child process cannot be busy in another test's fork.
    let binary = temp.path().join("redrive");
    finish(Command::new("cp").arg(env!("CARGO_BIN_EXE_redrive")).arg(&binary)).expect(0);
    for path in tree(temp.path()) {
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    let run_as = |user, line: &str| finish(Command::new(&binary).args(words(line, &root)).uid(user));
    let before = (files(&root), listing(&root));
    for line in [RECOVER, ABORT, GENERATE] {
        let message = run_as(OTHER_USER, line).expect(3).stderr;
        assert!(message.ends_with("belongs to the user with id 4711: run this as that user\n"), "{message}");
    }
    run_as(OTHER_USER, &ABORT.replace("--in-place", "--dry-run")).expect(0);
    assert!(before == (files(&root), listing(&root)));

    // The owner cannot write to the parent directory.
    let message = run_as(OWNER, GENERATE).expect(0).stderr;
    assert!(message.ends_with("/__transaction_state-0/redrive-backup.1\n"), "{message}");
    run("describe DIR/__transaction_state-0/redrive-backup.1 late", &root).expect(0);
    run("compact DIR --out DIR.compacted", &root).expect(0);
}

#[test]
fn a_brokers_directory_stays_kafkas() {
    for (case, line, code) in WRITERS {
        let (_temp, root) = copy_of(case);
        let identity = "version=1\nnode.id=1\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n";
        write_file(root.join("meta.properties"), identity);

        run(line, &root).expect(code);

        assert_eq!(fs::read_to_string(root.join("meta.properties")).unwrap(), identity, "{line}");
        let refusal = redrive::Store::open(&root).expect_err(line).to_string();
        assert!(refusal.contains("is a Kafka broker's log directory"), "{line}: {refusal}");
    }
}

#[test]
fn generate_keeps_every_previous_log() {
    let (_temp, root) = copy_of("data-hanging");
    let ids = |root: &Path| -> Vec<_> {
        let rows = run("list DIR --format ndjson", root).expect(0).lines();
        rows.iter().map(|row| row["transactionalId"].as_str().unwrap().to_owned()).collect()
    };

    let mut backups = Vec::new();
    for _ in 0..2 {
        let before = ids(&root);
        let message = run(GENERATE, &root).expect(0).stderr;
        let (_, backup) = message.trim_end().rsplit_once(": ").unwrap();
        backups.push((before, PathBuf::from(backup)));
    }

    for (before, backup) in backups {
        assert!(!backup.starts_with(&root) && !before.is_empty());
        assert_eq!(ids(&backup), before);
    }
}

#[test]
fn nothing_is_written_without_a_log() {
    let (temp, root) = copy_of("data-hanging");

    // `parent` is one level above a log directory, `formatted` has only `meta.properties`, and `hollow` has only an
    // empty subdirectory.
    let [parent, formatted, hollow] = ["parent", "formatted", "hollow"].map(|name| temp.path().join(name));
    for path in [&parent, &formatted, &hollow.join("broker-1")] {
        fs::create_dir_all(path).unwrap();
    }

    fs::copy(root.join("meta.properties"), formatted.join("meta.properties")).unwrap();
    fs::rename(root, parent.join("broker-1")).unwrap();

    let before = listing(temp.path());
    for line in [RECOVER, "recover --dry-run DIR", ABORT, GENERATE] {
        for path in [&parent, &formatted, &hollow] {
            assert!(matches!(run(line, path).code, Some(2 | 3)), "{line}: {}", path.display());
        }
    }
    assert_eq!(listing(temp.path()), before);
}

#[test]
fn nothing_is_written_through_a_symlink() {
    for (line, partition, code) in
        [(RECOVER, "hang-0", 1), (ABORT, "hang-0", 1), (GENERATE, "__transaction_state-0", 3)]
    {
        let (temp, root) = copy_of("data-hanging");
        let moved = temp.path().join("moved");
        fs::rename(root.join(partition), &moved).unwrap();
        symlink(&moved, root.join(partition)).unwrap();

        let before = listing(&moved);
        let result = run(line, &root).expect(code);
        assert!((result.text().to_owned() + &result.stderr).contains("bind mount"), "{line}");
        assert_eq!(listing(&moved), before);
    }
}

#[test]
fn the_marker_is_written_only_if_inactive_logs_were_recovered() {
    for suffix in ["future", "stray", "delete"] {
        let (_temp, root) = copy_of("data-hanging");
        fs::remove_file(root.join(CLEAN_SHUTDOWN)).unwrap();

        // An inactive log with a torn tail.
        let unique_id = "a".repeat(32);
        let segment = write_topic(&root, &format!("moving-0.{unique_id}-{suffix}"), &[data(0, 7, &["a"])]);
        let whole = fs::read(&segment).unwrap();
        write_file(&segment, [&whole, &whole[..30]].concat());

        // An unreadable epoch file keeps it from being recovered.
        let epochs = segment.with_file_name("leader-epoch-checkpoint");
        write_file(&epochs, "garbage");
        run(RECOVER, &root).expect(1).prints("not marked as clean");
        assert!(!root.join(CLEAN_SHUTDOWN).exists());
        fs::remove_file(epochs).unwrap();
        run(RECOVER, &root).expect(0).prints("ends at offset 1 after truncation");
        assert!(root.join(CLEAN_SHUTDOWN).exists() && fs::read(&segment).unwrap() == whole);
    }
}

#[test]
fn tiered_log_start_offsets_and_epochs_are_preserved() {
    let (_temp, root) = copy_of("data-hanging");
    let segment = write_topic(&root, "tiered-0", &[data(100, 7, &["a"])]);
    fs::rename(&segment, segment.with_file_name(format!("{:020}.log", 100))).unwrap();
    let kept = [
        ("log-start-offset-checkpoint", "0\n3\nabsent 0 5\nhang 0 0\ntiered 0 40\n"),
        ("tiered-0/leader-epoch-checkpoint", "0\n1\n0 40\n"),
    ];
    for (name, text) in kept {
        write_file(root.join(name), text);
    }

    fs::remove_file(root.join(CLEAN_SHUTDOWN)).unwrap();

    for line in [RECOVER, RECOVER, ABORT, GENERATE] {
        run(line, &root).expect(0);
        for (name, text) in kept {
            assert_eq!(fs::read_to_string(root.join(name)).unwrap(), text, "{line}");
        }
    }
}

#[test]
fn evidence_of_lost_records_is_kept_until_the_loss_is_accepted() {
    let (_temp, root) = copy_of("data-hanging");
    write_file(root.join("recovery-point-offset-checkpoint"), "0\n1\nhang 0 90\n");
    let before = files(&root.join("hang-0"));
    for line in [RECOVER, RECOVER, "compact DIR --topic hang --dry-run"] {
        assert!(run(line, &root).expect(1).text().contains("from offset 83 up to 90 are missing"), "{line}");
    }
    run(ABORT, &root).expect(3);
    assert!(before == files(&root.join("hang-0")));
    run("recover DIR --in-place --accept-data-loss", &root).expect(1).prints("1 log left incomplete");
    assert!(fs::read_to_string(root.join(CLEAN_SHUTDOWN)).unwrap().contains("\"brokerEpoch\":-1"));
    run(RECOVER, &root).expect(0);
}

#[test]
fn a_committed_transaction_is_aborted_only_on_request() {
    let (_temp, root) = copy_of("txn-state-markers-skipped");
    run("recover DIR-broker-2 --in-place", &root).expect(0);
    let line = "abort DIR-broker-2 orders-0 --producer-id 12 --coordinator DIR --in-place --accept-data-loss --format json";
    for more in ["", " --even-if-undecided"] {
        assert_eq!(run(&format!("{line}{more}"), &root).expect(1).json()["kind"], "committed");
    }

    let aborted = run(&format!("{line} --even-if-committed"), &root).expect(0).json();
    assert!(aborted["reason"].as_str().unwrap().contains("was committed"), "{aborted}");
}

#[test]
fn abort_checks_kafkas_epoch_options() {
    let (_temp, root) = copy_of("data-hanging");
    run(&format!("{ABORT} --producer-epoch 1"), &root).expect(1).warns("has producer epoch 0");

    let line = format!("{ABORT} --producer-epoch 0 --coordinator-epoch");
    run(&format!("{line} 9"), &root).expect(1);
    run(&format!("{line} 0"), &root).expect(0);
}
