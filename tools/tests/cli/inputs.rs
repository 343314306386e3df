//! The forms of input that the commands accept: volumes, lists, configuration files, single segments, the replicas of a
//! cluster, and the option names of Kafka's tools.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use redrive_tests::corpus;
use redrive_tests::logs::TransactionValue;

use crate::common::{
    ONGOING, Run, batches, command, data, files, finish, hold, listing, states, value, write_file, write_log,
    write_topic,
};

const SEGMENT: &str = "00000000000000000000.log";

/// A temporary working directory.
struct Sandbox(tempfile::TempDir);

impl Sandbox {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, text: &str) {
        write_file(self.path(path), text);
    }

    /// Writes a partition of the transaction log with ongoing transactions.
    fn log(&self, dir: &str, partition: i32, ids: &[&str]) -> PathBuf {
        let records: Vec<_> = ids.iter().map(|id| (id.as_bytes(), Some(value(ONGOING)))).collect();
        write_log(&self.path(dir), partition, &batches(&records))
    }

    fn copy(&self, case: &str, to: &str) {
        let copy = corpus::case(case).copy_to(self.0.path()).unwrap().remove(0);
        fs::create_dir_all(self.path(to)).unwrap();
        fs::rename(copy, self.path(to)).unwrap();
    }

    fn run(&self, line: &str) -> Run {
        finish(command().args(line.split(' ')).current_dir(self.0.path()))
    }

    /// The transactional ids that a command prints, separated by spaces.
    fn ids(&self, line: &str) -> String {
        let rows = self.run(&format!("{line} --format ndjson")).expect(0).lines();
        rows.iter().map(|row| row["transactionalId"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
    }

    fn assert_says(&self, line: &str, code: i32, part: &str) {
        let run = self.run(line);
        let said = format!("{}{}", run.text(), run.stderr);
        assert!(run.code == Some(code) && said.contains(part), "{line}: {:?}, {said}", run.code);
    }
}

/// Every command that takes a log directory, which goes last.
const READERS: [&str; 9] = [
    "replay",
    "list",
    "describe --transactional-id late",
    "read --topic hang --partition 0",
    "describe-producers --topic hang --partition 0",
    "profile --runs 0",
    "find-hanging",
    "verify",
    "compact --dry-run",
];
/// The readers that show or measure a log, from `replay` to `profile`.
const VIEWERS: &[&str] = READERS.split_at(6).0;
/// The commands that change a log directory.
const WRITERS: [&str; 3] = [
    "recover --in-place",
    "abort --topic hang --partition 0 --start-offset 33 --in-place",
    "generate flink --ids 10 --into",
];

#[test]
fn lists_volumes_and_configuration_files_resolve() {
    let sandbox = Sandbox::new();
    sandbox.log("pod/data-0/kafka-log0", 0, &["a"]);
    sandbox.log("pod/data-1/kafka-log0", 1, &["b"]);
    sandbox.log("pod/.snapshot/old", 1, &["old"]);
    sandbox.log("pod/data-0/kafka-log0.redrive-backup.1", 0, &["saved"]);
    assert_eq!(sandbox.ids("list pod/data-0/kafka-log0.redrive-backup.1"), "saved");
    symlink("..", sandbox.path("pod/data-0/loop")).unwrap();
    sandbox.write(
        "server.properties",
        "#log.dirs=x\\\r\nlog.dirs : pod/data-0/kafka-log0, \\\r\n  pod/data-1/kafka-log0\r\nlog.dir=y",
    );

    for input in ["pod", "pod/data-0/kafka-log0,pod/data-1,", "server.properties", "pod pod/data-1"] {
        assert_eq!(sandbox.ids(&format!("list {input}")), "a b", "{input}");
    }
    sandbox.assert_says("recover server.properties --in-place", 2, "one log directory at a time");

    // The comma in the name of an existing directory is no separator.
    sandbox.log("x,y", 0, &["c"]);
    assert_eq!(sandbox.ids("list x,y"), "c");

    sandbox.log("pod", 2, &["d"]);
    assert_eq!(
        sandbox.ids("list pod"),
        "a b d",
        "a copied partition does not hide the directories beside it"
    );
}

#[test]
fn a_path_one_level_too_high_is_read_but_never_written() {
    let sandbox = Sandbox::new();
    sandbox.copy("data-hanging", "backup/broker-1");
    let before = files(sandbox.0.path());
    for reader in READERS {
        // These two find the hanging transaction.
        let code = i32::from(["find-hanging", "verify"].contains(&reader));
        sandbox.assert_says(&format!("{reader} backup"), code, "reading backup/broker-1");
    }

    for writer in WRITERS {
        sandbox.assert_says(&format!("{writer} backup"), 2, "name the directory itself: backup/broker-1");
    }
    assert!(files(sandbox.0.path()) == before);
}

#[test]
fn unusable_input_gets_advice_from_every_command() {
    let sandbox = Sandbox::new();
    fs::create_dir_all(sandbox.path("empty/broker-1")).unwrap();
    fs::create_dir(sandbox.path("renamed")).unwrap();
    sandbox.write(&format!("renamed/{SEGMENT}"), "");
    sandbox.write("logs.TAR.GZ", "");
    sandbox.write("client.properties", "acks=all");
    sandbox.write("server.properties", "log.dirs=elsewhere");
    let before = listing(sandbox.0.path());

    for (input, advice) in [
        ("empty", "found no segments"),
        ("empty/broker-1", "found no segments"),
        ("renamed", "name it after their partition"),
        ("logs.TAR.GZ", "unpack it first: tar -xf ./logs.TAR.GZ"),
        ("client.properties", "neither log.dirs nor log.dir"),
        ("server.properties", "elsewhere, which does not exist here"),
        ("typo", "pass an entry of the broker's log.dirs"),
    ] {
        for command in READERS.iter().chain(&WRITERS) {
            sandbox.assert_says(&format!("{command} {input}"), 3, advice);
        }
    }
    assert_eq!(listing(sandbox.0.path()), before);
    sandbox.assert_says("dump logs.TAR.GZ", 3, "unpack it first");
    sandbox.assert_says("replay --bootstrap-server", 2, "does not connect to a broker");
}

#[test]
fn a_single_segment_is_read() {
    let sandbox = Sandbox::new();
    fs::copy(sandbox.log("d", 3, &["a", "b"]), sandbox.path(SEGMENT)).unwrap();
    for segment in
        [SEGMENT, &format!("d/__transaction_state-3/{SEGMENT}"), sandbox.path(SEGMENT).to_str().unwrap()]
    {
        assert_eq!(sandbox.ids(&format!("list {segment}")), "a b");
        assert_eq!(sandbox.ids(&format!("describe {segment} b --history")), "b");
        assert_eq!(sandbox.run(&format!("read {segment} --format ndjson")).expect(0).lines().len(), 2);
    }
    sandbox.assert_says(&format!("replay {SEGMENT}"), 0, "only the given segments");
    sandbox.assert_says(&format!("replay {SEGMENT} d"), 2, "cannot combine");
    sandbox.assert_says(&format!("find-hanging {SEGMENT}"), 3, "redrive dump");

    let second = "d/__transaction_state-3/00000000000000000002.log";
    write_file(sandbox.path(second), data(2, 7, &["v"]).encode());
    assert_eq!(sandbox.run(&format!("read {second} --format ndjson")).expect(0).json()["offset"], 2);
}

#[test]
fn other_spellings_give_the_same_output() {
    let sandbox = Sandbox::new();
    sandbox.copy("data-hanging", "d");
    for (command, usual, other) in [
        ("list d", "--state Ongoing --state CompleteCommit", "--state ongoing,COMPLETE_COMMIT"),
        ("list d", "--older-than 1s --format json", "--duration-filter 1000 --format JSON --memory 1g"),
        ("list d", "--id-pattern la.*", "--transactional-id-pattern la.*"),
        ("describe d", "late", "--transactional-id late"),
        ("describe-producers d", "hang-0", "--topic hang --partition 0"),
        ("read d", "hang-0 --from 2 --max-records 3", "hang-0/ --offset 2 --max-messages 3"),
        (
            "read d",
            "hang-0 --isolation read-committed",
            "hang:0 --isolation-level READ_COMMITTED --from-beginning",
        ),
        ("find-hanging d", "--now 1796083200000", "--now 2026-12-01T00:00:00Z"),
        ("find-hanging d", "--partition 1 --partition 2 --partition 7", "--partition=7,1-2"),
        (
            "dump",
            &format!("--files d/hang-0/{SEGMENT},d/hang-1/{SEGMENT}"),
            &format!("d/hang-0/{SEGMENT} d/hang-1/{SEGMENT}"),
        ),
    ] {
        let expected = sandbox.run(&format!("{command} {usual}"));
        let run = sandbox.run(&format!("{command} {other}"));
        assert!(matches!(expected.code, Some(0 | 1)) && !expected.stdout.is_empty(), "{usual}: {expected:?}");
        assert_eq!((run.code, run.text()), (expected.code, expected.text()), "{other}: {}", run.stderr);
    }

    sandbox.assert_says("abort d --topic hang --partition 0 --start-offset 33 --dry-run", 0, "hang-0");
    for bad in ["read d --topic hang", "read d hang-0 --partition 1", "list d --partition 3-1", "dump"] {
        sandbox.run(bad).expect(2);
    }
}

#[test]
fn printed_ids_and_commands_are_accepted() {
    let sandbox = Sandbox::new();
    sandbox.log("-d", 0, &["a", "b", "b,a", "tab\t\\"]);
    assert_eq!(sandbox.ids(r"describe ./-d tab\u{9}\\ a,b b,a"), "tab\t\\ a b b,a");

    let summary = sandbox.run("replay -- -d").expect(0);
    let suggested = summary.text().lines().find_map(|line| line.trim().strip_prefix("redrive ")).unwrap();
    sandbox.assert_says(suggested, 0, "4 of 4 ids");
}

#[test]
fn ages_count_from_the_last_write_unless_a_broker_runs() {
    const WRITTEN_MS: i64 = 1_700_000_000_000;
    let sandbox = Sandbox::new();
    let at = |ms| {
        Some(TransactionValue { start_timestamp_ms: ms, last_update_timestamp_ms: ms, ..value(ONGOING) })
    };
    write_log(&sandbox.path("d"), 0, &batches(&[(b"b", at(WRITTEN_MS))]));

    // The last write is a large batch in another partition, followed by preallocated space.
    let last = write_log(&sandbox.path("d"), 1, &batches(&[(&[b'x'; 9000], at(WRITTEN_MS + 7_200_000))]));
    fs::File::options().write(true).open(last).unwrap().set_len(5 << 20).unwrap();

    for command in ["replay d", "list d --partition 0", "describe d b"] {
        sandbox.assert_says(command, 0, " 2 h");
        sandbox.assert_says(&format!("{command} --now 2023-11-17T22:13:20Z"), 0, " 3 d");
    }
    assert_eq!(sandbox.ids("list d --partition 0 --older-than 1d --now 1700007200000"), "");

    for filter in ["--older-than 1d", "--duration-filter 86400000"] {
        assert_eq!(sandbox.ids(&format!("list d --partition 0 {filter}")), "b");
        sandbox.assert_says(&format!("list d {filter}"), 0, "the current time");
    }
    assert_eq!(sandbox.ids("list d --partition 0 --older-than 1d --now now"), "b");

    let _lock = hold(&sandbox.path("d"));
    sandbox.assert_says("replay d", 0, "the current time");
    assert_eq!(sandbox.ids("list d --partition 0 --older-than 1d"), "b");
}

#[test]
fn replicas_are_one_cluster() {
    let sandbox = Sandbox::new();
    let identify = |node: i32, cluster: &str| {
        sandbox.write(
            &format!("c/b{node}/meta.properties"),
            &format!("version=1\nnode.id={node}\ncluster.id={cluster}\n"),
        );
    };

    // Broker 2 has the longest replicas.
    for (node, records) in [(1, 1), (2, 3), (3, 2)] {
        let dir = format!("c/b{node}");
        sandbox.log(&dir, 0, &["a", "b", "late"][..records]);
        let log: Vec<_> = (0..).map(|offset| data(offset, offset, &["v"])).take(records).collect();
        write_topic(&sandbox.path(&dir), "hang-0", &log);
        identify(node, "first");
    }

    assert_eq!(sandbox.ids("list c/b1 c/b2 c/b3"), "a b late");
    assert_eq!(sandbox.ids("describe c late --history"), "late");
    assert_eq!(sandbox.run("read c hang-0 --format ndjson").expect(0).lines().len(), 3);

    for reader in VIEWERS {
        identify(3, "first");
        sandbox.assert_says(&format!("{reader} c"), 0, "lag");
        identify(3, "second");
        sandbox.assert_says(&format!("{reader} c"), 3, "cluster.id");
    }

    // A higher leader epoch wins over a longer log.
    let mut newer = states(&[("a", ONGOING), ("new", ONGOING)]);
    newer[1].partition_leader_epoch = 99;
    write_log(&sandbox.path("c/b1"), 0, &newer);
    assert_eq!(sandbox.ids("list c/b1,c/b2"), "a new");

    for command in ["replay c/b1,c/b2", "list c/b1,c/b2", "read c/b1,c/b2 __transaction_state-0"] {
        sandbox.assert_says(command, 0, "diverge");
    }
}

#[test]
fn lost_segments_are_reported() {
    let sandbox = Sandbox::new();
    sandbox.log("d", 0, &["late"]);
    write_topic(&sandbox.path("d"), "hang-0", &[data(0, 7, &["v"])]);
    sandbox.write("d/.kafka_cleanshutdown", "");
    sandbox.write("d/recovery-point-offset-checkpoint", "0\n2\n__transaction_state 0 9\nhang 0 9\n");
    for reader in VIEWERS {
        sandbox.assert_says(&format!("{reader} d"), 1, "recovery-point-offset-checkpoint");
    }
}

#[test]
fn describe_loads_only_the_partition_of_the_id() {
    let sandbox = Sandbox::new();
    // Of 50 partitions, "a", "b" and "c" hash to 47, 48 and 49.
    sandbox.log("d", 47, &["a"]);
    sandbox.log("d", 49, &["c"]);
    sandbox.assert_says("describe d b", 3, "__transaction_state-48, which was not loaded");

    let mut corrupt = batches(&[(b"b", Some(value(ONGOING))), (b"b", None)]);
    corrupt[0].crc_flip = 1;
    write_log(&sandbox.path("d"), 48, &corrupt);
    assert_eq!(sandbox.ids("describe d c a"), "c a");
    sandbox.assert_says("describe d b", 1, "refused");

    sandbox.log("d", 48, &["misplaced"]);
    assert_eq!(sandbox.ids("describe d a misplaced"), "a misplaced");
}

#[test]
fn read_prints_an_old_message_without_key_or_value() {
    let sandbox = Sandbox::new();
    // Offset, length, CRC, magic 1, attributes, timestamp, null key and null value.
    let message =
        [&[0; 8][..], &22_u32.to_be_bytes(), &0xcc2f_79d9_u32.to_be_bytes(), &[1, 0], &[0; 8], &[0xff; 8]];
    fs::create_dir(sandbox.path("old-0")).unwrap();
    write_file(sandbox.path("old-0").join(SEGMENT), message.concat());
    sandbox.run("read old-0").expect(0).prints("null: null");
}
