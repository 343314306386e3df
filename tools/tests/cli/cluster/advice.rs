//! Applies each action of `redrive profile` to real brokers, by running its commands. The brokers must stay healthy, and
//! the next estimate must be within 30 % of the prediction.
//!
//! Each test plants a log that has one cause of a slow load, and starts a [`Trial`] on it. This file has the actions
//! for `__transaction_state`.

mod faults;
mod groups;
mod replicas;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};
use std::{fs, thread};

use redrive_kafka::{Cluster, Kafka, output};
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key, write_partition};
use redrive_wire::{Client, Producer, Protocol};
use serde_json::Value;

use super::session::Session;
use super::session::addresses;
use crate::common::{COMPLETE_COMMIT, topic_partitions, value};

const HOUR_MS: i64 = 3_600_000;
const LIMIT: Duration = Duration::from_secs(180);
/// Short intervals for the brokers' background tasks.
const TIMERS: [&str; 2] =
    ["log.cleaner.backoff.ms=500", "transaction.remove.expired.transaction.cleanup.interval.ms=2000"];
/// Keeps the brokers from compacting before the advice is applied.
const UNTUNED: &str = "log.cleaner.min.cleanable.ratio=1.0";

/// The two inputs of `profile`: a broker's files, or the running cluster.
const DIRECTORY: &str = "broker-1/data";
const LIVE: &str = "@";

/// How the durations in the printed `kafka-configs.sh` commands are applied.
#[derive(Clone, Copy)]
enum Pace {
    AsPrinted,
    /// Divided by 1,000, for an action that takes hours.
    Accelerated,
}

impl Pace {
    fn adjust(self, command: &str) -> String {
        if !command.starts_with("kafka-configs") {
            return command.to_owned();
        }
        let divisor = match self {
            Self::AsPrinted => 1,
            Self::Accelerated => 1000,
        };
        let divide = |setting: &str| match setting.split_once(".ms=") {
            Some((name, ms)) => format!("{name}.ms={}", ms.parse::<u64>().unwrap() / divisor),
            None => setting.to_owned(),
        };
        command.split(',').map(divide).collect::<Vec<_>>().join(",")
    }
}

/// A number of distinct transactional ids.
struct Ids(usize);

#[derive(Clone, Copy)]
struct HoursAgo(i64);

/// A committed transaction or a tombstone in a planted log.
#[derive(Clone)]
struct Record {
    id: String,
    written: HoursAgo,
    /// The number of partitions that the transaction lists, or `None` for a tombstone.
    width: Option<i32>,
}

type Segment = Vec<Record>;
type Partition = Vec<Segment>;

/// Returns `count` records, which belong to the ids `PREFIX-0`, `PREFIX-1` and so on in turn.
fn records(prefix: &str, count: usize, Ids(ids): Ids, written: HoursAgo) -> Vec<Record> {
    (0..count)
        .map(|number| Record { id: format!("{prefix}-{}", number % ids), written, width: Some(0) })
        .collect()
}

/// One partition whose large first segment is closed, so that the cleaner may compact it.
fn with_closed_segment(written: HoursAgo) -> Vec<Partition> {
    vec![vec![records("app", 100_000, Ids(900), written), records("app", 10, Ids(10), written)]]
}

fn write(dir: &Path, partition: usize, segments: &[Segment]) {
    let now_ms = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let mut offset = 0;
    let mut files = Vec::new();
    for records in segments {
        let mut file = SegmentFile { base_offset: offset, bytes: Vec::new() };
        for Record { id, written: HoursAgo(hours), width } in records {
            let time = now_ms - hours * HOUR_MS;
            let value = width.map(|width| {
                let topic = topic_partitions(b"wide", 0..width);
                let partitions = Some(Vec::from_iter((width > 0).then_some(topic)));
                TransactionValue { partitions, last_update_timestamp_ms: time, ..value(COMPLETE_COMMIT) }
                    .encode()
            });
            let batch = BatchSpec::single(offset, encode_key(0, id.as_bytes()), value);
            file.bytes
                .extend(BatchSpec { base_timestamp: time, partition_leader_epoch: 0, ..batch }.encode());
            offset += 1;
        }
        files.push(file);
    }
    write_partition(&dir.join(format!("__transaction_state-{partition}")), &files).unwrap();
}

/// A real cluster on which advice is tried.
struct Trial {
    cluster: Cluster,
    kafka: Kafka,
    session: Session,
    brokers: i32,
    /// Whether the advice is about the group coordinator.
    has_groups: bool,
    /// The input and options of `profile`.
    arguments: String,
}

impl Trial {
    /// Starts brokers on a log of partitions, segments and records.
    fn start(brokers: i32, settings: &[&str], log: impl FnOnce() -> Vec<Partition>, arguments: &str) -> Self {
        let kafka = Kafka::for_test();
        let mut session = Session::without_cluster();
        let log = log();
        for (partition, segments) in log.iter().enumerate() {
            write(&session.path("log"), partition, segments);
        }

        let partitions = format!("transaction.state.log.num.partitions={}", log.len());
        let settings =
            |_| TIMERS.iter().chain(settings).chain([&&*partitions]).map(|line| line.to_string()).collect();
        let cluster = session.start_cluster(&kafka, ".", brokers as usize, settings);
        cluster.create_transaction_log(Some(&session.path("log"))).unwrap();
        Self { cluster, kafka, session, brokers, has_groups: false, arguments: arguments.to_owned() }
    }

    /// The report about this trial's coordinator. No load meets the limit of 1 ms, so the command exits with 1.
    fn profile(&self) -> Value {
        let line = format!("profile {} --runs 0 --max-window 1ms --format json", self.arguments);
        let mut found = self.session.run(&line).expect(1).json();
        if self.has_groups { found["consumerOffsets"].take() } else { found }
    }

    fn estimate(&self) -> f64 {
        self.profile()["kafka"]["seconds"].as_f64().unwrap()
    }

    /// Runs a command in a shell that has redrive and Kafka's tools, in a directory that has the broker's logs.
    fn shell(&mut self, command: &str) -> String {
        let log = self.cluster.broker(1).log().unwrap();
        for name in ["server.log", "log-cleaner.log"] {
            self.session.write(name, &log);
        }

        let java = format!(
            "java -XX:TieredStopAtLevel=1 -cp '{}/*' org.apache.kafka.tools",
            self.kafka.jars().display()
        );
        let command = command
            .replace("HOST:PORT", &self.session.bootstrap)
            .replace("kafka-configs.sh", &format!("{java}.ConfigCommand"))
            .replace("kafka-delete-records.sh", &format!("{java}.DeleteRecordsCommand"))
            .replace("kafka-streams-groups.sh", &format!("{java}.streams.StreamsGroupCommand"))
            .replace("kafka-transactions.sh", &format!("{java}.TransactionsCommand"))
            .replace("kafka-consumer-groups.sh", &format!("{java}.consumer.group.ConsumerGroupCommand"));

        // These shell functions turn the expected exit status into success. That is 1 for find-hanging, which must find
        // the transaction, and 0 for other commands. grep may find nothing.
        let script = format!(
            r#"redrive() {{ "$0" "$@"; [ $? = $(expr "$1" = find-hanging) ]; }}; grep() {{ command grep "$@" || [ $? = 1 ]; }}; {command}"#
        );
        let mut shell = Command::new("sh");
        output(shell.args(["-c", &script, env!("CARGO_BIN_EXE_redrive")]).current_dir(self.session.path(".")))
            .unwrap()
    }

    /// Runs the commands for a cause, and restarts the brokers if one changes their configuration. Returns the
    /// prediction.
    fn apply(&mut self, cause: &str, pace: Pace) -> f64 {
        let profile = self.profile();
        let finding =
            profile["findings"].as_array().unwrap().iter().find(|finding| finding["cause"] == cause);
        let finding = finding.unwrap_or_else(|| panic!("no {cause} in {}", profile["findings"]));

        for command in finding["steps"].as_array().unwrap().iter().filter_map(|step| step["command"].as_str())
        {
            // A step can set the heap in a variable, so the shell prints that variable before it exits.
            let command = pace.adjust(command);
            let printed =
                self.shell(&format!("{command}\nstatus=$?; echo \"heap:$KAFKA_HEAP_OPTS\"; exit $status"));
            let heap = printed.rsplit_once("heap:").unwrap().1.lines().next().unwrap();
            let settings = fs::read_to_string(self.session.path("server.properties")).unwrap_or_default();
            if !heap.is_empty() || command.contains("server.properties") {
                self.restart(&settings, heap);
            }
        }

        let [before, predicted] =
            [&profile["kafka"]["seconds"], &finding["predictedSeconds"]].map(|it| it.as_f64().unwrap());
        assert!(before > 1.5 * predicted, "{before} s is too close to {predicted} s to show an effect");
        eprintln!("{cause}: estimated {before:.3} s, predicted {predicted:.3} s");
        predicted
    }

    fn restart(&mut self, settings: &str, jvm_options: &str) {
        for id in 1..=self.brokers {
            let broker = self.cluster.broker(id);
            broker.stop().unwrap();
            broker.command().args(settings.lines()).env("_JAVA_OPTIONS", jvm_options);
            broker.restart().unwrap();
            self.cluster.wait_in_sync().unwrap();
        }
    }

    /// Commits a transaction with each of some ids, which between them write to every partition.
    fn commit(&self) {
        if self.has_groups {
            return super::kafka::commit_offsets(&self.cluster, "a", &[1]);
        }
        let addresses = addresses(&self.session.bootstrap);
        for id in ["a", "b", "c"] {
            let mut client = Client::new(&addresses);
            client.create_topic("orders", 1, self.brokers as i16, &[]).unwrap();
            let mut producer = Producer::init(client, id, Protocol::V1).unwrap();
            producer.send("orders", &[0], b"value").unwrap();
            producer.end(true).unwrap();
        }
    }

    /// Commits until the estimate has fallen to the prediction, and checks that it stays there.
    fn assert_reaches(&mut self, predicted: f64) {
        let started = Instant::now();
        let mut rounds_left = 5;
        let estimate = loop {
            self.commit();
            thread::sleep(Duration::from_secs(2));
            let estimate = self.estimate();
            if estimate <= 1.3 * predicted {
                rounds_left -= 1;
            }
            if rounds_left == 0 || started.elapsed() > LIMIT {
                break estimate;
            }
        };

        eprintln!(
            "{}: predicted {predicted:.3} s, then estimated {estimate:.3} s",
            thread::current().name().unwrap()
        );
        assert!(
            (estimate / predicted - 1.0).abs() <= 0.3,
            "predicted {predicted} s: {}",
            self.profile()["findings"]
        );
        self.assert_healthy();
    }

    /// Checks that the replicas are in sync, and that no broker has logged an error about the coordinator's topic.
    fn assert_healthy(&mut self) {
        self.cluster.wait_in_sync().unwrap();
        let topic = if self.has_groups { "__consumer_offsets" } else { "__transaction_state" };
        for id in 1..=self.brokers {
            let log = self.cluster.broker(id).log().unwrap();
            // The planted logs have no indexes.
            let errors: Vec<_> = log
                .lines()
                .filter(|line| !line.contains("Could not find offset index file"))
                .filter(|line| line.contains(" ERROR ") && line.contains(topic))
                .collect();
            assert!(errors.is_empty(), "{errors:#?}");
        }
    }

    /// Applies the advice for a cause, and checks its prediction.
    fn follow(mut self, cause: &str, pace: Pace) {
        let predicted = self.apply(cause, pace);
        self.assert_reaches(predicted);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_lagging_cleaner_catches_up() {
    let log = || with_closed_segment(HoursAgo(0));
    let trial = Trial::start(1, &[UNTUNED], log, DIRECTORY);
    trial.follow("cleanerLagging", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_stalled_cleaner_runs_again() {
    for input in [DIRECTORY, LIVE] {
        let log = || with_closed_segment(HoursAgo(5));
        let settings = ["log.cleaner.enable=false", "transaction.state.log.segment.bytes=2000000"];
        let trial = Trial::start(1, &settings, log, input);
        trial.follow("cleanerStalled", Pace::AsPrinted);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_cleaner_that_a_setting_holds_back_catches_up() {
    for (restriction, input) in [
        ("--topic __transaction_state --add-config min.compaction.lag.ms=604800000", DIRECTORY),
        ("--topic __transaction_state --add-config cleanup.policy=delete", LIVE),
        (
            "--entity-type brokers --entity-default --add-config log.cleaner.io.max.bytes.per.second=1024",
            DIRECTORY,
        ),
    ] {
        let log = || with_closed_segment(HoursAgo(5));
        let mut trial = Trial::start(1, &[UNTUNED], log, input);
        trial.shell(&format!("kafka-configs.sh --bootstrap-server HOST:PORT --alter {restriction}"));
        assert_eq!(trial.profile()["findings"][0]["cause"], "cleanerRestricted", "{restriction}");
        trial.follow("cleanerRestricted", Pace::AsPrinted);
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn active_segments_shrink_and_the_advice_is_not_repeated() {
    let log = || vec![vec![records("app", 100_000, Ids(900), HoursAgo(9))]; 3];
    let mut trial = Trial::start(3, &["replica.fetch.max.bytes=10485760"], log, LIVE);
    let predicted = trial.apply("activeSegment", Pace::AsPrinted);
    let findings = trial.profile()["findings"].to_string();
    assert!(findings.contains("already right") && !findings.contains("segment.ms="), "{findings}");

    // A follower that has missed the roll rejoins.
    trial.cluster.broker(3).stop().unwrap();
    trial.commit();
    trial.cluster.broker(3).restart().unwrap();
    trial.cluster.wait_in_sync().unwrap();

    let elect = [
        "--bootstrap-server",
        &trial.session.bootstrap,
        "--election-type",
        "preferred",
        "--all-topic-partitions",
    ];
    trial.kafka.tool("LeaderElectionCommand", &elect).unwrap();
    trial.assert_reaches(predicted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn tombstones_are_removed() {
    let tombstones = || {
        records("gone", 60_000, Ids(60_000), HoursAgo(9))
            .into_iter()
            .map(|record| Record { width: None, ..record })
            .collect()
    };
    let log = || vec![vec![[tombstones(), records("app", 14, Ids(14), HoursAgo(9))].concat()]];
    let trial = Trial::start(1, &[], log, LIVE);
    trial.follow("tombstones", Pace::Accelerated);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_shorter_expiration_removes_idle_ids() {
    let log = || {
        vec![vec![
            [records("idle", 40_000, Ids(40_000), HoursAgo(9)), records("app", 5000, Ids(5000), HoursAgo(0))]
                .concat(),
        ]]
    };
    let trial = Trial::start(1, &[], log, "@ --id-expiration 2h");
    trial.follow("expiredIds", Pace::Accelerated);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn abandoned_ids_leave_the_log_once_they_expire() {
    let log = || {
        vec![vec![
            [records("sink", 40_000, Ids(40_000), HoursAgo(9)), records("app", 900, Ids(900), HoursAgo(0))]
                .concat(),
        ]]
    };
    let mut trial = Trial::start(1, &[], log, LIVE);
    let predicted = trial.apply("idExplosion", Pace::Accelerated);
    // The application creates no more ids, and this stands in for the week of waiting.
    trial.restart("transactional.id.expiration.ms=3600000", "");
    trial.assert_reaches(predicted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_skewed_partition_shrinks_when_its_producer_commits_less() {
    let quiet = || records("app", 900, Ids(900), HoursAgo(9));
    let log = || {
        vec![
            vec![[quiet(), records("busy", 100_000, Ids(1), HoursAgo(9))].concat()],
            vec![quiet()],
            vec![quiet()],
        ]
    };
    let trial = Trial::start(1, &[], log, DIRECTORY);
    trial.follow("partitionSkew", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn wide_records_are_removed_when_their_producer_narrows() {
    let wide = Record { id: "a".to_owned(), written: HoursAgo(9), width: Some(500) };
    let log = || vec![vec![[records("app", 900, Ids(900), HoursAgo(9)), vec![wide; 3000]].concat()]];
    let trial = Trial::start(1, &[], log, DIRECTORY);
    trial.follow("wideTransactions", Pace::AsPrinted);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn larger_segments_let_ids_expire_again() {
    let log = || {
        vec![vec![
            [
                records("an-idle-application-with-a-long-name", 40_000, Ids(40_000), HoursAgo(9)),
                records("app", 900, Ids(900), HoursAgo(0)),
            ]
            .concat(),
        ]]
    };
    let settings = [
        "transaction.state.log.segment.bytes=1048576",
        "message.max.bytes=2000000",
        "transactional.id.expiration.ms=3600000",
    ];
    let mut trial = Trial::start(1, &settings, log, LIVE);

    trial.commit();
    let is_refused = |log: &str| log.contains("RECORD_LIST_TOO_LARGE").then_some(());
    trial.cluster.broker(1).wait_for("a refused batch of tombstones", LIMIT, is_refused).unwrap();

    let predicted = trial.apply("segmentTooSmall", Pace::Accelerated);
    trial.assert_reaches(predicted);
    // The 900 recent ids remain, with the three of `Trial::commit`.
    assert_eq!(trial.profile()["ids"], 903);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_advised_heap_holds_every_id() {
    let log = || vec![vec![records("app", 200_000, Ids(200_000), HoursAgo(0))]];
    let mut trial = Trial::start(1, &[], log, "broker-1/data --broker-heap 260M");
    let predicted = trial.apply("heap", Pace::AsPrinted);
    trial.arguments = format!("{DIRECTORY} --broker-heap 1G");
    trial.assert_reaches(predicted);
    let log = trial.cluster.broker(1).log().unwrap();
    assert!(log.contains("-Xmx1g") && log.contains("Finished loading 200000 transaction"));
}
