//! The runbook's procedures and the printed remedies for consumer groups, run as written against real brokers.

use std::fs::{self, File, Permissions};
use std::num::NonZero;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, thread};

use redrive::offsets_log::partition_for;
use redrive_kafka::{Cluster, Kafka, QUIET};
use redrive_tests::logs::{BatchSpec, RecordSpec, SegmentFile, write_partition};
use redrive_tools::text::now_ms;
use redrive_wire::{Client, Producer, Protocol};

use super::groups::{commit_offsets, fetch_offsets};
use crate::cluster::protocol::NO_ERROR;
use crate::cluster::session::{Session, addresses};
use crate::common::{Run, finish, wait_for, write_file};
use crate::profile_kafka::column;
use crate::startup::records::{Record, commit, encode_word, preview_share_group};

/// The broker that keeps the last replica.
const BROKER: i32 = 3;
/// One way to fail for each partition from 1 on: a name, or the words of [`encode_word`].
const FAULTS: [&str; 16] = [
    "1/key",
    "1/cut",
    "1/v9",
    "3/cut",
    "2/duplicate",
    "2 3",
    "3 5 8 -5",
    "3 5 7 8 -8 -5",
    "3 6 5 7 -6",
    "3 5 -3",
    "3 6 -3",
    "null key",
    "preview record",
    "malformed records",
    "crc",
    "bad frame",
];
/// These arise on disk after the load, because a broker would truncate a new log at them. The second number is the
/// position of the damaged byte in its batch.
const DISK_FAULTS: [(&str, u64); 2] = [("crc", 70), ("bad frame", 8)];
const PARTITIONS: usize = FAULTS.len() + 1;

/// A shell in which the runbook's commands work.
struct Operator {
    cluster: Cluster,
    session: Session,
    /// The assignments that the runbook leaves to its reader.
    variables: String,
    /// The broker that the runbook restarts.
    broker: i32,
}

impl Operator {
    /// Starts brokers with the topic `orders`, which has 100 records in one partition.
    fn start(kafka: &Kafka, brokers: usize, partitions: usize) -> Self {
        let mut session = Session::without_cluster();
        let own = [
            format!("offsets.topic.num.partitions={partitions}"),
            "transaction.state.log.num.partitions=1".to_owned(),
            "group.initial.rebalance.delay.ms=0".to_owned(),
        ];
        let settings = |_| QUIET.map(str::to_owned).into_iter().chain(own.clone()).collect();
        let cluster = session.start_cluster(kafka, "brokers", brokers, settings);

        let mut client = Client::new(&addresses(&session.bootstrap));
        client.create_topic("orders", 1, brokers as i16, &[]).unwrap();
        let mut producer = Producer::init(client, "writer", Protocol::V1).unwrap();
        for _ in 0..100 {
            producer.send("orders", &[0], b"value").unwrap();
        }
        producer.end(true).unwrap();

        // These scripts stand in for those of a Kafka installation.
        fs::create_dir(session.path("bin")).unwrap();
        for (script, class) in [
            ("kafka-consumer-groups.sh", "consumer.group.ConsumerGroupCommand"),
            ("kafka-streams-groups.sh", "streams.StreamsGroupCommand"),
            ("kafka-reassign-partitions.sh", "reassign.ReassignPartitionsCommand"),
        ] {
            let java = kafka.java(&[]);
            let options: String = java.get_args().map(|arg| format!("'{}' ", arg.display())).collect();
            let path = session.path("bin").join(script);
            write_file(
                &path,
                format!("#!/bin/sh\nexec java {options} org.apache.kafka.tools.{class} \"$@\"\n"),
            );
            fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
        }
        Self { variables: format!("BROKERS={}", session.bootstrap), cluster, session, broker: brokers as i32 }
    }

    fn shell(&self, line: &str) -> Run {
        let redrive = Path::new(env!("CARGO_BIN_EXE_redrive")).with_file_name("");
        let path = format!(
            "{}:{}:{}",
            self.session.path("bin").display(),
            redrive.display(),
            env::var("PATH").unwrap()
        );
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("{}; {line}", self.variables)])
            .current_dir(self.session.path(""))
            .env("PATH", path);
        let run = finish(&mut shell);
        println!("$ {line}\n{}{}", run.text(), run.stderr);
        run
    }

    /// Runs the commands under a heading, except those that set variables. `after` runs after each of them.
    fn follow(&mut self, heading: &str, mut after: impl FnMut(&mut Self, &Run)) {
        let runbook =
            fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/runbook.md")).unwrap();
        let (_, rest) = runbook.split_once(&format!("# {heading}\n")).unwrap();
        let section = rest.split("\n##").next().unwrap().replace("\\\n", "");
        let blocks = section.split("```text\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        for line in blocks.flat_map(str::lines).filter(|line| !line.starts_with(char::is_uppercase)) {
            match line {
                "systemctl stop kafka" => self.cluster.broker(self.broker).stop().unwrap(),
                "systemctl start kafka" => self.cluster.broker(self.broker).restart().unwrap(),
                _ => {
                    let status =
                        line.split_once("  # exits ").map_or(0, |(_, status)| status.parse().unwrap());
                    let run = self.shell(line).expect(status);
                    after(self, &run);
                }
            }
        }
    }

    /// Runs the steps of a remedy that redrive has printed as JSON. `field` has a step's text.
    fn apply(&mut self, steps: &serde_json::Value, field: &str) {
        for step in steps.as_array().unwrap() {
            let text = step[field].as_str().unwrap().to_lowercase();
            if let Some(command) = step["command"].as_str() {
                // grep finds no row, and a lenient export says that it has skipped records.
                let status = i32::from(command.contains("| grep") || command.contains("--lenient"));
                self.shell(&command.replace("HOST:PORT", "$BROKERS")).expect(status);
            } else if text.starts_with("restart the broker") {
                self.cluster.broker(self.broker).stop().unwrap();
                self.cluster.broker(self.broker).restart().unwrap();
            } else {
                assert!(text.contains("follow \"repair the partition\""), "{text}");
                self.follow("Repair the partition", |_, _| {});
            }
        }
    }

    /// The offset of the first record that a real consumer of the group gets.
    fn consume(&self, group: &str) -> i64 {
        let line =
            format!("kcat -q -b $BROKERS -G {group} -X auto.offset.reset=error -c 1 -f '%o\\n' orders");
        self.shell(&line).expect(0).text().lines().next().unwrap().parse().unwrap()
    }
}

/// An id with this prefix that belongs in a partition.
fn group_in(prefix: &str, partition: usize) -> String {
    let count = NonZero::new(PARTITIONS as u32).unwrap();
    let mut ids = (0..).map(|number| format!("{prefix}-{number}"));
    ids.find(|id| partition_for(id.as_bytes(), count) == partition as i32).unwrap()
}

fn batch((key, value): Record) -> BatchSpec {
    BatchSpec::single(0, key, value)
}

fn faulty_batches(fault: &str, group: &str) -> Vec<BatchSpec> {
    let intact = batch(commit(group, 0, 2));
    match fault {
        "null key" => {
            vec![BatchSpec { records: vec![RecordSpec { key: None, ..intact.records[0].clone() }], ..intact }]
        }
        "preview record" => vec![batch(preview_share_group())],
        "malformed records" => vec![BatchSpec { payload: Some(vec![0x7e; 20]), ..intact }],
        "crc" | "bad frame" => vec![intact],
        words => words.split(' ').map(|word| batch(encode_word(word, group))).collect(),
    }
}

/// Writes a partition in which a bystander has committed 50 before the fault, and the faulty group 10 plus the partition
/// number after it. Returns the position of the fault.
fn plant(root: &Path, partition: usize, fault: &str) -> u64 {
    let group = group_in("faulty", partition);
    let mut batches = vec![batch(commit(&group_in("bystander", partition), 0, 50))];
    batches.extend(faulty_batches(fault, &group));
    batches.push(batch(commit(&group, 0, 10 + partition as i64)));
    let encode = |(batch, base_offset)| {
        BatchSpec { base_offset, partition_leader_epoch: 0, base_timestamp: now_ms(), ..batch }.encode()
    };
    let encoded: Vec<_> = batches.into_iter().zip(0..).map(encode).collect();
    let segment = SegmentFile { base_offset: 0, bytes: encoded.concat() };
    write_partition(&root.join(format!("__consumer_offsets-{partition}")), &[segment]).unwrap();
    encoded[0].len() as u64
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_runbook_repairs_every_kind_of_partition_that_cannot_load_while_other_groups_keep_working() {
    let kafka = Kafka::for_test();
    let mut operator = Operator::start(&kafka, 3, PARTITIONS);
    let planted = operator.session.path("planted");
    let positions: Vec<_> =
        FAULTS.iter().zip(1..).map(|(fault, partition)| plant(&planted, partition, fault)).collect();
    operator.cluster.create_offsets_log(Some(&planted)).unwrap();

    let healthy = group_in("healthy", 0);
    let mut healthy_offset = 0;
    commit_offsets(&operator.cluster, &healthy, &[healthy_offset]);

    // Each fault takes effect, and `verify` finds it.
    let log_dir = operator.cluster.broker(BROKER).log_dir();
    for ((fault, position), partition) in FAULTS.iter().zip(positions).zip(1..) {
        let name = format!("__consumer_offsets-{partition}");
        if let Some((_, byte)) = DISK_FAULTS.iter().find(|(name, _)| name == fault) {
            let segment =
                File::options().write(true).open(log_dir.join(&name).join(format!("{:020}.log", 0)));
            segment.unwrap().write_all_at(&[0xff], position + byte).unwrap();
        } else {
            let message = format!("Failed to load metadata from {name} ");
            wait_for(fault, || {
                (1..=3).any(|id| operator.cluster.broker(id).log().unwrap().contains(&message))
            });
        }

        let findings = operator
            .session
            .run(&format!("verify {} --format ndjson", log_dir.join(&name).display()))
            .lines();
        let is_found = |finding: &serde_json::Value| {
            finding["severity"] == "error" || finding["kind"] == "preview-records"
        };
        assert!(findings.iter().any(is_found), "{fault}: {findings:?}");
    }

    // After each command of the repair, the healthy group must be able to read and commit its offset.
    let numbers: Vec<_> = (1..PARTITIONS).map(|partition| partition.to_string()).collect();
    operator.variables +=
        &format!(" PARTITIONS={} BROKER={BROKER} LOG_DIR={}", numbers.join(","), log_dir.display());
    operator.follow("Repair the partition", |operator, _| {
        wait_for("the healthy group", || {
            fetch_offsets(&operator.cluster, &healthy) == (NO_ERROR, vec![healthy_offset])
        });
        healthy_offset += 1;
        commit_offsets(&operator.cluster, &healthy, &[healthy_offset]);
    });

    for (fault, partition) in FAULTS.iter().zip(1..) {
        assert_eq!(operator.consume(&group_in("faulty", partition)), 10 + partition as i64, "{fault}");
        assert_eq!(operator.consume(&group_in("bystander", partition)), 50, "{fault}");
    }
    for id in 1..=3 {
        let log_dir = operator.cluster.broker(id).log_dir();
        operator.session.run(&format!("verify {} --topic __consumer_offsets", log_dir.display())).expect(0);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_runbook_restores_a_deleted_group_and_one_that_was_reset() {
    let kafka = Kafka::for_test();
    let mut operator = Operator::start(&kafka, 1, 2);
    operator.cluster.create_offsets_log(None).unwrap();
    let tool = "kafka-consumer-groups.sh --bootstrap-server $BROKERS --group billing";
    for (accident, change) in
        [("--delete", "deleted"), ("--reset-offsets --all-topics --to-earliest --execute", "rewound")]
    {
        commit_offsets(&operator.cluster, "billing", &[40]);
        // The two commits must have different times.
        let before_ms = now_ms();
        thread::sleep(Duration::from_millis(20));
        commit_offsets(&operator.cluster, "billing", &[70]);
        operator.shell(&format!("{tool} {accident}")).expect(0);
        assert_ne!(fetch_offsets(&operator.cluster, "billing").1, [70]);

        operator.variables += &format!(" BEFORE={before_ms}");
        let mut printed = String::new();
        operator.follow("Restore lost offsets", |_, run| printed += run.text());
        assert!(printed.contains(change), "{printed}");
        assert_eq!(operator.consume("billing"), 40);
    }
}

/// Starts a broker on which each of six groups has committed 10 plus its number, in a closed segment of its own. `late` has
/// committed 70 in the active segment. Returns the partition's segments, oldest first.
fn start_with_old_segments(kafka: &Kafka) -> (Operator, Vec<PathBuf>) {
    let mut operator = Operator::start(kafka, 1, 1);
    let planted = operator.session.path("planted");
    let segment = |number: i64| {
        let commit = batch(commit(&format!("idle-{number}"), 0, 10 + number));
        let spec =
            BatchSpec { base_offset: number, partition_leader_epoch: 0, base_timestamp: now_ms(), ..commit };
        SegmentFile { base_offset: number, bytes: spec.encode() }
    };
    let mut segments: Vec<_> = (0..6).map(segment).collect();
    segments.push(SegmentFile { base_offset: 6, bytes: Vec::new() });
    write_partition(&planted.join("__consumer_offsets-0"), &segments).unwrap();
    operator.cluster.create_offsets_log(Some(&planted)).unwrap();
    commit_offsets(&operator.cluster, "late", &[70]);

    let log_dir = operator.cluster.broker(1).log_dir();
    wait_for("the checkpoint of the high watermark", || {
        let checkpoint = fs::read_to_string(log_dir.join("replication-offset-checkpoint"));
        checkpoint.is_ok_and(|text| text.contains("__consumer_offsets 0 7"))
    });
    operator.variables += &format!(" PARTITIONS=0 BROKER=1 LOG_DIR={}", log_dir.display());
    operator.shell("redrive verify $LOG_DIR").expect(0);
    (operator, (0..=6).map(|base| log_dir.join(format!("__consumer_offsets-0/{base:020}.log"))).collect())
}

/// Checks the offsets after one more restart, so that they come from the log.
fn assert_no_offset_is_lost(operator: &mut Operator) {
    operator.cluster.broker(1).stop().unwrap();
    operator.cluster.broker(1).restart().unwrap();
    wait_for("the load", || fetch_offsets(&operator.cluster, "late").0 == NO_ERROR);
    assert_eq!(fetch_offsets(&operator.cluster, "late"), (NO_ERROR, vec![70]));
    for number in 0..6 {
        assert_eq!(
            fetch_offsets(&operator.cluster, &format!("idle-{number}")),
            (NO_ERROR, vec![10 + number])
        );
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_printed_steps_lose_no_offset_after_segments_were_deleted_under_a_running_broker() {
    let (mut operator, segments) = start_with_old_segments(&Kafka::for_test());
    // The four oldest, and the active one, which is old too on an idle partition.
    segments[..4].iter().chain(segments.last()).for_each(|path| fs::remove_file(path).unwrap());
    operator.shell("redrive profile --bootstrap-server $BROKERS --runs 0").expect(0);

    let profile = operator.shell("redrive profile $LOG_DIR --runs 0 --format json").expect(1).json();
    let finding = &profile["consumerOffsets"]["findings"][0];
    assert!(finding["evidence"].as_str().unwrap().contains("cannot see this loss"), "{finding}");
    let verify = operator.shell("redrive verify $LOG_DIR --format ndjson").expect(1).lines();
    let missing = verify.iter().find(|finding| finding["kind"] == "missing-records").unwrap();
    assert_eq!(column(&missing["remedy"], "command"), column(&finding["steps"], "command"));

    operator.apply(&finding["steps"], "text");
    assert_no_offset_is_lost(&mut operator);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_printed_steps_lose_no_offset_after_segments_were_emptied_under_a_running_broker() {
    let (mut operator, segments) = start_with_old_segments(&Kafka::for_test());
    segments[..4].iter().for_each(|path| fs::write(path, []).unwrap());

    let verify = operator.shell("redrive verify $LOG_DIR --format ndjson").expect(1).lines();
    let missing = verify.iter().find(|finding| finding["kind"] == "missing-records").unwrap();
    operator.apply(&missing["remedy"], "action");
    assert_no_offset_is_lost(&mut operator);
}
