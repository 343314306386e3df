//! `read --latest` on a real broker's directory and on its mirror, against what Java's consumer gets.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redrive_kafka::{Broker, Kafka, Process, QUIET, output};
use redrive_tests::vectors::to_hex;
use redrive_wire::{Client, Producer, Protocol};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::LIMIT;
use crate::cluster::session::Session;
use crate::common::write_file;

const COMMITTED: &str = "read_committed";
const UNCOMMITTED: &str = "read_uncommitted";
const DIRECTORY: &str = "broker/data";
const CHANGELOG: &str = "app-KSTREAM-AGGREGATE-STATE-STORE-0000000002-changelog";
/// `StoreDriver` gives a topic of this name every codec, tombstones and transactions.
const MIXED: &str = "compact-money";
const KILLS: usize = 3;

/// The digest of the key, value and headers of each live record, by partition and offset.
type Table = BTreeMap<(i64, i64), String>;

struct Live {
    /// First, so that it is killed before its directory is deleted.
    broker: Broker,
    kafka: Kafka,
    session: Session,
    classes: PathBuf,
}

/// The records that Java's consumer got, as `StoreDriver` prints them.
struct Consumed(String);

struct ConsumedRecord<'a> {
    partition: i64,
    offset: i64,
    key: &'a str,
    digest: &'a str,
    is_committed: bool,
    is_tombstone: bool,
}

impl<'a> ConsumedRecord<'a> {
    fn parse(line: &'a str) -> Self {
        let fields = Vec::from_iter(line.split(' '));
        let [_, _, partition, offset, _, _, _, digest, is_committed, key, is_tombstone] = fields[..] else {
            panic!("{fields:?}")
        };
        Self {
            partition: partition.parse().unwrap(),
            offset: offset.parse().unwrap(),
            key,
            digest,
            is_committed: is_committed == "true",
            is_tombstone: is_tombstone == "true",
        }
    }

    fn position(&self) -> (i64, i64) {
        (self.partition, self.offset)
    }
}

impl Consumed {
    /// The records that the isolation level shows.
    fn records(&self, isolation: &str) -> impl Iterator<Item = ConsumedRecord<'_>> {
        let records = self.0.lines().filter(|line| line.starts_with("record ")).map(ConsumedRecord::parse);
        records.filter(move |record| isolation == UNCOMMITTED || record.is_committed)
    }

    fn table(&self, isolation: &str) -> Table {
        let mut last = BTreeMap::new();
        for record in self.records(isolation) {
            last.insert((record.partition, record.key), record);
        }
        let live = last.into_values().filter(|record| !record.is_tombstone);
        live.map(|record| (record.position(), record.digest.to_owned())).collect()
    }

    /// The partition and offset of each committed tombstone.
    fn tombstones(&self) -> Vec<(i64, i64)> {
        self.records(COMMITTED).filter(|record| record.is_tombstone).map(|record| record.position()).collect()
    }

    /// The partition and key of each record in the committed table.
    fn live_keys(&self) -> Vec<(i64, &str)> {
        let table = self.table(COMMITTED);
        let live = self.records(COMMITTED).filter(|record| table.contains_key(&record.position()));
        live.map(|record| (record.partition, record.key)).collect()
    }
}

/// The digest that `StoreDriver` would print for a record of our output.
fn digest(record: &Value) -> String {
    let decoded = |field: &Value| field.as_str().map(|text| STANDARD.decode(text).unwrap());
    let mut fields = vec![decoded(&record["key"]), decoded(&record["value"])];
    for header in record["headers"].as_array().unwrap() {
        fields.extend([header["key"].as_str().map(Vec::from), decoded(&header["value"])]);
    }
    let mut hash = Sha256::new();
    for field in fields {
        hash.update(field.as_ref().map_or(-1, |bytes| bytes.len() as i32).to_be_bytes());
        hash.update(field.unwrap_or_default());
    }
    to_hex(&hash.finalize()[..12])
}

impl Live {
    fn start() -> Self {
        let kafka = Kafka::for_test();
        let mut session = Session::without_cluster();
        let settings = [
            "log.cleaner.backoff.ms=200",
            "log.flush.start.offset.checkpoint.interval.ms=500",
            "log.cleaner.dedupe.buffer.size=4194304",
            "group.initial.rebalance.delay.ms=0",
            "transaction.state.log.num.partitions=2",
            "auto.create.topics.enable=false",
        ];
        let broker = kafka.start(&session.path("broker"), &[&QUIET[..], &settings].concat()).unwrap();
        session.bootstrap = broker.address();
        let classes = session.path("classes");
        kafka.compile(&["StoreDriver.java", "Topics.java"], &classes).unwrap();
        Self { broker, kafka, session, classes }
    }

    fn client(&self) -> Client {
        Client::new(&[self.broker.address().parse().unwrap()])
    }

    /// Runs a mode of `StoreDriver.java`.
    fn drive(&self, mode: &str, argument: &str) -> Consumed {
        let mut java = self.kafka.java(&[&self.classes]);
        java.args(["StoreDriver", &self.broker.address(), mode]).arg(self.session.path("answer"));
        output(java.arg(argument)).unwrap();
        let answer = self.session.read("answer");
        fs::remove_file(self.session.path("answer")).unwrap();
        Consumed(answer)
    }

    fn tool(&self, class: &str, arguments: &str) {
        let arguments = format!("--bootstrap-server {} {arguments}", self.broker.address());
        self.kafka.tool(class, &Vec::from_iter(arguments.split(' '))).unwrap();
    }

    fn start_cleaner(&self, topic: &str) {
        self.tool(
            "ConfigCommand",
            &format!("--alter --topic {topic} --add-config min.cleanable.dirty.ratio=0.001"),
        );
    }

    /// The summary of a topic, or null while it cannot be read.
    fn summary(&self, input: &str, topic: &str, isolation: &str) -> Value {
        let line =
            format!("read {input} --topic {topic} --latest --summary --isolation {isolation} --format json");
        let run = self.session.run(&line);
        if is_read(&run) { run.json() } else { Value::Null }
    }

    fn count(&self, topic: &str, isolation: &str, field: &str) -> Option<u64> {
        self.summary(DIRECTORY, topic, isolation)["summary"][field].as_u64()
    }

    fn wait_until(&self, what: &str, mut holds: impl FnMut() -> bool) {
        let poll = || {
            thread::sleep(Duration::from_millis(200));
            Ok(holds().then_some(()))
        };
        redrive_kafka::wait_for(what, LIMIT, poll).unwrap();
    }

    /// Updates the mirror, and compares it and the broker's directory with the consumer's records.
    /// Returns the report of `mirror`, with its standard error as the field `warnings`.
    #[track_caller]
    fn assert_tables(&self, topic: &str, consumed: &Consumed, isolations: &[&str]) -> Value {
        let mirrored =
            self.session.run(&format!("mirror @ --topic {topic} --out copy --format json")).expect(0);
        for isolation in isolations {
            let expected = consumed.table(isolation);
            assert!(expected.len() > 10, "{expected:?}");
            for input in [DIRECTORY, "copy"] {
                let line =
                    format!("read {input} --topic {topic} --latest --isolation {isolation} --format ndjson");
                let run = self.session.run(&line);
                assert!(is_read(&run), "{line}: {}", run.stderr);
                let entry = |record: &Value| {
                    (
                        (record["partition"].as_i64().unwrap(), record["offset"].as_i64().unwrap()),
                        digest(record),
                    )
                };
                let printed: Vec<_> = run.lines().iter().map(entry).collect();
                assert_eq!(printed, Vec::from_iter(expected.clone()), "{line}");
                assert!(!run.stderr.contains("it may have more"), "{}", run.stderr);
            }
            println!(
                "{isolation}: {} of {} records are live",
                expected.len(),
                consumed.records(isolation).count()
            );
        }

        let mut json = mirrored.json();
        json["warnings"] = mirrored.stderr.into();
        json
    }

    fn start_word_count(&self, jars: &Path) -> Process {
        let log = File::options().create(true).append(true).open(self.session.path("streams.log")).unwrap();
        let mut java = self.kafka.java(&[&self.classes, jars]);
        // RocksDB unpacks its library there at each start.
        java.arg(format!("-Djava.io.tmpdir={}", self.session.path("").display())).arg("WordCount");
        java.arg(format!("bootstrap.servers={}", self.broker.address()));
        java.arg(format!("state.dir={}", self.session.path("state").display()));
        java.args([
            "application.id=app",
            "processing.guarantee=exactly_once_v2",
            "group.instance.id=only",
            // Long transactions, so that a kill leaves one open.
            "commit.interval.ms=2000",
            "producer.compression.type=lz4",
            "topic.segment.ms=1000",
        ]);
        Process(java.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap())
    }

    /// Runs the application until it has committed more records and has uncommitted ones, and kills it.
    fn count_words_and_kill(&self, jars: &Path) {
        let committed = || self.count(CHANGELOG, COMMITTED, "records").unwrap_or(0);
        let before = committed();
        let _application = self.start_word_count(jars);
        self.wait_until("a commit", || committed() > before + 100);
        self.wait_until("an open transaction", || {
            let summary = self.summary(DIRECTORY, CHANGELOG, COMMITTED);
            let mut partitions = summary["partitions"].as_array().into_iter().flatten();
            partitions.any(|one| one["lastStableOffset"] != one["highWatermark"])
        });
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_streams_changelog_written_through_kills_has_the_consumers_latest_values() {
    let live = Live::start();
    let jars = live.kafka.compile_word_count(&live.classes).unwrap();
    for topic in ["input", "output"] {
        live.client().create_topic(topic, 3, 1, &[]).unwrap();
    }
    thread::scope(|scope| {
        // The feeder stops when this is dropped, also if the test fails.
        let (_feeding, is_fed) = mpsc::channel::<()>();
        let mut producer = Producer::init(live.client(), "feeder", Protocol::V2).unwrap();
        scope.spawn(move || {
            for number in 0_u32.. {
                producer
                    .send("input", &[0, 1, 2], format!("word{} x", number * number % 211).as_bytes())
                    .unwrap();
                producer.end(true).unwrap();
                if is_fed.recv_timeout(Duration::from_millis(30)) == Err(RecvTimeoutError::Disconnected) {
                    break;
                }
            }
        });

        let mut mirrored_bytes = 0;
        let mut kills_in_transaction = 0;
        for _ in 0..KILLS {
            live.count_words_and_kill(&jars);
            let consumed = live.drive("read", CHANGELOG);
            kills_in_transaction += usize::from(consumed.table(COMMITTED) != consumed.table(UNCOMMITTED));
            let mirror = live.assert_tables(CHANGELOG, &consumed, &[COMMITTED, UNCOMMITTED]);
            mirrored_bytes += mirror["fetchedBytes"].as_u64().unwrap();
            assert_eq!(mirror["bytes"], mirrored_bytes, "no byte was fetched twice");
            assert_eq!(live.summary("copy", CHANGELOG, UNCOMMITTED)["summary"]["scannedBytes"], 0);
        }
        let aborted = live.count(CHANGELOG, COMMITTED, "abortedRecords");
        println!(
            "{kills_in_transaction} of {KILLS} kills left a transaction open; {aborted:?} aborted records"
        );
        assert!(kills_in_transaction > 0 && aborted > Some(0));

        // The cleaner now removes records on both sides of the mirror's end, and aborted ones that the mirror keeps.
        live.count_words_and_kill(&jars);
        let records = live.count(CHANGELOG, UNCOMMITTED, "records").unwrap();
        live.start_cleaner(CHANGELOG);
        live.wait_until("compaction", || {
            live.count(CHANGELOG, UNCOMMITTED, "records").is_some_and(|left| left < records / 2)
        });
        live.assert_tables(CHANGELOG, &live.drive("read", CHANGELOG), &[COMMITTED]);
    });
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_mirror_stays_right_through_expired_tombstones_deleted_records_and_topic_changes() {
    let live = Live::start();
    let create = || {
        let settings =
            [("cleanup.policy", "compact,delete"), ("segment.ms", "100"), ("delete.retention.ms", "1000")];
        live.client().create_topic(MIXED, 2, 1, &settings).unwrap();
    };
    create();
    live.drive("write", MIXED);
    let first = live.drive("read", MIXED);
    live.assert_tables(MIXED, &first, &[COMMITTED, UNCOMMITTED]);

    // Keys are deleted, and their tombstones expire before the mirror sees them.
    let rewritten = live.drive("rewrite", MIXED);
    live.start_cleaner(MIXED);
    let expired = rewritten.tombstones();
    // A tombstone is removed by a second compaction pass, and each pass needs new records.
    live.wait_until("the tombstones to expire", || {
        !live.drive("resume", MIXED).tombstones().iter().any(|tombstone| expired.contains(tombstone))
    });

    let cleaned = live.drive("read", MIXED);
    let remaining = cleaned.live_keys();
    assert!(
        first.live_keys().iter().any(|key| !remaining.contains(key)),
        "no key of the first copy was deleted"
    );
    let mirror = live.assert_tables(MIXED, &cleaned, &[COMMITTED]);
    assert!(mirror["warnings"].as_str().unwrap().contains("may have removed tombstones"), "{mirror}");

    // Partition 0 loses its start, and the topic gains a partition.
    let table = cleaned.table(COMMITTED);
    let (_, start) = table.keys().nth(10).unwrap();
    let request =
        json!({ "version": 1, "partitions": [{ "topic": MIXED, "partition": 0, "offset": start }] });
    let file = live.session.path("delete.json");
    write_file(&file, request.to_string());
    live.tool("DeleteRecordsCommand", &format!("--offset-json-file {}", file.display()));
    live.tool("TopicCommand", &format!("--alter --topic {MIXED} --partitions 3"));
    let grown = live.drive("resume", MIXED);

    let log_start = |input| live.summary(input, MIXED, COMMITTED)["partitions"][0]["logStartOffset"].clone();
    live.wait_until("the broker to checkpoint its log start offset", || log_start(DIRECTORY) == *start);
    let mirror = live.assert_tables(MIXED, &grown, &[COMMITTED]);
    assert_eq!(mirror["partitions"].as_array().unwrap().len(), 3);
    assert_eq!(log_start("copy"), *start);
    live.session.says(
        &format!("read {DIRECTORY}/{MIXED}-0 --topic {MIXED} --latest"),
        3,
        "lacks 2 partitions",
    );

    // A new topic of the same name stops the mirror, and leaves the copy as it is.
    let mut running = live.session.spawn("mirror @ --out copy --follow");
    running.wait_for("caught up");
    live.tool("TopicCommand", &format!("--delete --topic {MIXED}"));
    create();
    running.finish().expect(3).warns("was deleted and created again");
    assert_eq!(live.summary("copy", MIXED, COMMITTED)["summary"]["liveKeys"], grown.table(COMMITTED).len());
}

/// Whether a command has read all that a consumer gets. An open transaction may hold back the rest.
fn is_read(run: &crate::common::Run) -> bool {
    run.code == Some(0) || (run.code == Some(3) && run.stderr.contains("an open transaction hides"))
}
