//! `find-hanging --bootstrap-server`, against a scripted broker and, in deep runs, a real one.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::num::NonZero;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Request, decode_request_header_from_buffer};
use parking_lot::Mutex;
use redrive::transaction_log::partition_for;
use redrive_kafka::{Kafka, QUIET};
use redrive_tests::logs::BatchSpec;
use redrive_tools::text::now_ms;
use redrive_wire::{Client, Producer, Protocol};
use serde_json::{Value, json};

use super::mock::answer;
use super::protocol::{
    CLUSTER_AUTHORIZATION_FAILED, CONSUMER_REPLICA_ID, COORDINATOR_LOAD_IN_PROGRESS,
    COORDINATOR_NOT_AVAILABLE, LATEST, LIST_OFFSETS_VERSION, LITERAL, NO_ERROR, NO_LEADER, NOT_COORDINATOR,
    NOT_LEADER_OR_FOLLOWER, PREFIXED, PRODUCE_VERSION, READ_COMMITTED, SECURITY_DISABLED,
    TOPIC_AUTHORIZATION_FAILED, TRANSACTIONAL_ID_AUTHORIZATION_FAILED, TRANSACTIONAL_ID_NOT_FOUND,
    UNKNOWN_TOPIC_OR_PARTITION,
};
use super::session::Session;
use crate::common::{assert_contains, wait_for};

const LOG: &str = "__transaction_state";
/// The first offset that DescribeProducers reports for a producer without an open transaction.
const NO_TRANSACTION: i64 = -1;
const LAST_STABLE_OFFSET: i64 = 5;
const HIGH_WATERMARK: i64 = 25;
/// The producer's last record has the timestamp 1, so it is 999 ms old for this command.
const FIND: &str = "find-hanging @ --timeout 0s --now 1000";

/// One broker with two coordinator partitions, and the topic `orders`. Producer 7, of the id `app`, has a transaction
/// on `orders-0`.
#[derive(Default)]
struct Script {
    port: i32,
    partitions: i32,
    offline: Option<i32>,
    /// The first offset of the transaction, or [`NO_TRANSACTION`].
    first_offset: i64,
    /// The state of `app`, and its partition of `orders`.
    owner: Option<(&'static str, i32)>,
    timeout_ms: i32,
    started_ms: i64,
    /// Errors by API.
    producers_error: i16,
    offsets_error: i16,
    /// The error of the coordinator partition of `app`, which ListTransactions then omits.
    coordinator_error: i16,
    hides_topics: bool,
    /// The error of DescribeAcls.
    acls_error: i16,
    /// An ACL names `app` or a prefix of it, with this pattern type, and does not allow the user to describe it.
    denying_acl: Option<(&'static str, i8)>,
    /// Runs before each request, with the number of earlier requests of that API.
    before: Option<fn(&mut Self, ApiKey, usize)>,
    requests: Vec<ApiKey>,
}

/// Starts a broker on which the transaction hangs: it is open in the partition, and complete in its coordinator.
fn start() -> (Arc<Mutex<Script>>, Session) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let owner = Some(("CompleteCommit", 0));
    let script = Script {
        port: address.port().into(),
        partitions: 2,
        first_offset: LAST_STABLE_OFFSET,
        started_ms: 1,
        owner,
        ..Script::default()
    };
    let script = Arc::new(Mutex::new(script));
    let shared = Arc::clone(&script);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let script = Arc::clone(&shared);
            thread::spawn(move || serve(&script, stream));
        }
    });
    (script, Session::new(address.to_string()))
}

fn serve(script: &Mutex<Script>, mut stream: TcpStream) -> io::Result<()> {
    loop {
        let mut size = [0; 4];
        stream.read_exact(&mut size)?;
        let mut frame = vec![0; u32::from_be_bytes(size) as usize];
        stream.read_exact(&mut frame)?;
        let response = script.lock().respond(frame.into());
        stream.write_all(&response)?;
    }
}

impl Script {
    fn respond(&mut self, mut body: Bytes) -> Vec<u8> {
        let header = &decode_request_header_from_buffer(&mut body).unwrap();
        let key = ApiKey::try_from(header.request_api_key).unwrap();
        if let Some(before) = self.before {
            before(self, key, self.requests.iter().filter(|earlier| **earlier == key).count());
        }
        self.requests.push(key);
        match key {
            ApiKey::ApiVersions => answer(header, body, |_: ApiVersionsRequest| {
                let api =
                    |key| api_versions_response::ApiVersion::default().with_api_key(key).with_max_version(20);
                ApiVersionsResponse::default().with_api_keys((0..70).map(api).collect())
            }),
            ApiKey::Metadata => answer(header, body, |request| self.metadata(request)),
            ApiKey::DescribeProducers => answer(header, body, |request| self.producers(request)),
            ApiKey::ListOffsets => answer(header, body, |request| self.offsets(request)),
            ApiKey::DescribeTransactions => answer(header, body, |request| self.describe(request)),
            ApiKey::ListTransactions => answer(header, body, |request: ListTransactionsRequest| {
                assert_eq!(request.producer_id_filters, [ProducerId(7)]);
                let app = list_transactions_response::TransactionState::default()
                    .with_transactional_id(TransactionalId("app".into()));
                let is_listed = self.coordinator_error == NO_ERROR && self.denying_acl.is_none();
                let listed = self.owner.filter(|_| is_listed).map(|_| app);
                ListTransactionsResponse::default().with_transaction_states(listed.into_iter().collect())
            }),
            ApiKey::DescribeAcls => answer(header, body, |_: DescribeAclsRequest| {
                let resources =
                    self.denying_acl.filter(|_| self.acls_error == NO_ERROR).map(|(name, pattern_type)| {
                        describe_acls_response::DescribeAclsResource::default()
                            .with_resource_name(name.into())
                            .with_pattern_type(pattern_type)
                    });
                DescribeAclsResponse::default()
                    .with_error_code(self.acls_error)
                    .with_resources(resources.into_iter().collect())
            }),
            _ => panic!("{key:?} is not known to be read-only"),
        }
    }

    fn metadata(&self, request: MetadataRequest) -> MetadataResponse {
        use metadata_response::*;
        assert!(!request.allow_auto_topic_creation);
        let names = request.topics.map(|topics| topics.into_iter().filter_map(|topic| topic.name).collect());
        let topics = names
            .unwrap_or_else(|| vec![TopicName(LOG.into()), TopicName("orders".into())])
            .into_iter()
            .map(|name| {
                let (count, offline, error) = match name.as_str() {
                    LOG => (2, None, NO_ERROR),
                    "orders" => (self.partitions, self.offline, NO_ERROR),
                    _ => (
                        0,
                        None,
                        if self.hides_topics {
                            TOPIC_AUTHORIZATION_FAILED
                        } else {
                            UNKNOWN_TOPIC_OR_PARTITION
                        },
                    ),
                };
                let partitions = (0..count).map(|index| {
                    let leader = if offline == Some(index) { NO_LEADER } else { 0 };
                    MetadataResponsePartition::default()
                        .with_partition_index(index)
                        .with_leader_id(leader.into())
                });
                MetadataResponseTopic::default()
                    .with_name(Some(name))
                    .with_error_code(error)
                    .with_partitions(partitions.collect())
            });
        let broker = MetadataResponseBroker::default().with_host("127.0.0.1".into()).with_port(self.port);
        MetadataResponse::default()
            .with_cluster_id(Some("mock".into()))
            .with_brokers(vec![broker])
            .with_topics(topics.collect())
    }

    fn producers(&self, request: DescribeProducersRequest) -> DescribeProducersResponse {
        use describe_producers_response::*;
        let partitions = request.topics[0].partition_indexes.iter().map(|&index| {
            let first_offset = if index == 0 { self.first_offset } else { NO_TRANSACTION };
            let producer = ProducerState::default().with_producer_id(7.into()).with_last_timestamp(1);
            PartitionResponse::default()
                .with_partition_index(index)
                .with_error_code(self.producers_error)
                .with_active_producers(vec![producer.with_current_txn_start_offset(first_offset)])
        });
        let topic = TopicResponse::default().with_name(request.topics[0].name.clone());
        DescribeProducersResponse::default().with_topics(vec![topic.with_partitions(partitions.collect())])
    }

    fn offsets(&self, request: ListOffsetsRequest) -> ListOffsetsResponse {
        use list_offsets_response::*;
        let offset =
            if request.isolation_level == READ_COMMITTED { LAST_STABLE_OFFSET } else { HIGH_WATERMARK };
        let partition =
            ListOffsetsPartitionResponse::default().with_offset(offset).with_error_code(self.offsets_error);
        let topic = ListOffsetsTopicResponse::default().with_name(request.topics[0].name.clone());
        ListOffsetsResponse::default().with_topics(vec![topic.with_partitions(vec![partition])])
    }

    fn describe(&self, request: DescribeTransactionsRequest) -> DescribeTransactionsResponse {
        use describe_transactions_response::*;
        let number = |id: &str| partition_for(id.as_bytes(), NonZero::new(2).unwrap());
        let states = request.transactional_ids.into_iter().map(|id| {
            match self.owner.filter(|_| id.as_str() == "app") {
                _ if self.denying_acl.is_some_and(|(name, _)| id.starts_with(name)) => {
                    TransactionState::default().with_error_code(TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
                }
                _ if self.coordinator_error != NO_ERROR && number(&id) == number("app") => {
                    TransactionState::default().with_error_code(self.coordinator_error)
                }
                Some((state, partition)) => TransactionState::default()
                    .with_producer_id(7.into())
                    .with_transaction_state(state.into())
                    .with_transaction_timeout_ms(self.timeout_ms)
                    .with_transaction_start_time_ms(self.started_ms)
                    .with_topics(vec![
                        TopicData::default()
                            .with_topic(TopicName("orders".into()))
                            .with_partitions(vec![partition]),
                    ]),
                None => TransactionState::default().with_error_code(TRANSACTIONAL_ID_NOT_FOUND),
            }
            .with_transactional_id(id)
        });
        DescribeTransactionsResponse::default().with_transaction_states(states.collect())
    }
}

struct Outcome {
    code: i32,
    /// The kind and reason of each finding.
    findings: String,
    stderr: String,
}

/// Runs `find-hanging` on a new broker, whose script `edit` changes first.
fn outcome(options: &str, edit: impl FnOnce(&mut Script)) -> Outcome {
    let (script, session) = start();
    edit(&mut script.lock());
    let run = session.run(&format!("find-hanging @ {options} --format ndjson"));
    let findings =
        run.lines().into_iter().map(|line| format!("{} {}", line["kind"], line["reason"]).replace('"', ""));
    Outcome { code: run.code.unwrap(), findings: findings.collect(), stderr: run.stderr }
}

/// Asserts an [`Outcome`]. An empty `finding` or `message` means that there must be none.
#[track_caller]
fn check(edit: impl FnOnce(&mut Script), code: i32, finding: &str, message: &str) {
    let found = outcome("--timeout 0s --now 1000", edit);
    assert_eq!((found.code, &*found.findings), (code, finding), "{}", found.stderr);
    assert!(
        found.stderr.contains(message) && found.stderr.is_empty() == message.is_empty(),
        "{}",
        found.stderr
    );
}

#[test]
fn a_hanging_transaction_comes_with_commands_for_this_cluster() {
    let (_script, session) = start();
    session.configure(&[]);
    let options = format!("--bootstrap-server {} --command-config client.properties", session.bootstrap);
    let expected = format!(
        "orders-0  last stable offset 5, 20 below the high watermark
  hanging-transaction  producer 7 epoch 0, open since offset 5, last record 999 ms ago
      transactional id app is CompleteCommit
      an abort discards its records in this partition, even if the transaction was committed; first check how it ended:
        redrive describe {options} --transactional-id app --history
      to unblock consumers, abort it (needs ALTER on the cluster; takes effect once the marker is replicated):
        kafka-transactions.sh {options} abort --topic orders --partition 0 --start-offset 5

  cluster mock · 2 partitions · 1 open transaction · 1 hanging\n"
    );
    assert_eq!(session.run(FIND).expect(1).text(), expected);

    // Kafka's tool cannot read librdkafka's properties, so its command names another file.
    session.configure(&["sasl.username=ops"]);
    let document = session.run(&format!("{FIND} --format json")).expect(1).json();
    let finding = &document["findings"][0];
    assert_eq!(
        json!([document["clusterId"], finding["path"], finding["transactionalId"], finding["highWatermark"]]),
        json!(["mock", null, "app", 25])
    );
    assert_contains(
        finding["remedy"][1]["command"].as_str().unwrap(),
        "--command-config java.properties abort",
    );

    session.run(&format!("{FIND} --topic orders --partition 1")).expect(0).prints(" 1 partition ");
    session.says(&format!("{FIND} --topic other"), 3, "nothing was checked");
}

#[test]
fn only_an_open_state_with_the_partition_explains_a_transaction() {
    for state in ["Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"] {
        check(|script| script.owner = Some((state, 0)), 0, "", "");
    }
    let elsewhere = "hanging-transaction transactional id app is Ongoing, but not in orders-0";
    check(|script| script.owner = Some(("Ongoing", 1)), 1, elsewhere, "");
    check(|script| script.owner = None, 1, "hanging-transaction no transactional id has its producer id", "");
}

#[test]
fn an_old_transaction_is_late_unless_it_has_two_phases() {
    let late = |timeout_ms| {
        outcome("", |script| {
            script.owner = Some(("Ongoing", 0));
            script.timeout_ms = timeout_ms;
        })
    };
    assert_eq!(
        late(60_000).findings,
        "late-transaction transactional id app is Ongoing, and no marker has been written; its timeout of 1 min ended at \
         1970-01-01 00:01:00.001 UTC"
    );
    // This timeout marks a transaction with two-phase commit.
    assert_eq!(late(i32::MAX).code, 0);
}

#[test]
fn a_new_transaction_with_old_record_timestamps_is_not_late() {
    let edit = |script: &mut Script| {
        script.owner = Some(("Ongoing", 0));
        script.started_ms = 9_000_000;
    };
    assert_eq!(outcome("--now 9001000", edit).code, 0);
}

#[test]
fn a_transaction_that_began_below_the_log_start_still_hangs() {
    check(
        |script| script.first_offset = 2,
        1,
        "hanging-transaction transactional id app is CompleteCommit",
        "",
    );
}

#[test]
fn a_transaction_that_completes_during_the_check_is_not_reported() {
    let races: [fn(&mut Script, ApiKey, usize); 4] = [
        // The transaction ends just before the coordinator is asked.
        |script, key, _| {
            if key == ApiKey::ListTransactions {
                script.first_offset = NO_TRANSACTION;
            }
        },
        // The producer has already started its next transaction.
        |script, key, _| {
            if key == ApiKey::ListTransactions {
                script.first_offset += 1;
            }
        },
        // A former leader or coordinator gave the first answer.
        |script, key, earlier| {
            if (key, earlier) == (ApiKey::ListTransactions, 1) {
                script.first_offset = NO_TRANSACTION;
            }
        },
        |script, key, earlier| {
            if (key, earlier) == (ApiKey::ListTransactions, 1) {
                script.owner = Some(("Ongoing", 0));
            }
        },
    ];
    for race in races {
        check(|script| script.before = Some(race), 0, "", "");
    }
}

#[test]
fn a_partition_that_cannot_be_asked_gives_no_all_clear() {
    check(|script| script.offline = Some(0), 3, "", "cannot check orders-0: it has no leader");
    check(
        |script| script.producers_error = TOPIC_AUTHORIZATION_FAILED,
        3,
        "",
        "cannot check orders-0 and 1 more: the user may not read the topic",
    );

    let unconfirmed = "undecided-transaction its leader could not confirm that it is still open";
    check(
        |script| script.offsets_error = NOT_LEADER_OR_FOLLOWER,
        3,
        unconfirmed,
        "cannot check orders-0: error 6",
    );

    let hide_topics = |script: &mut Script| {
        script.first_offset = NO_TRANSACTION;
        script.hides_topics = true;
    };
    check(hide_topics, 3, "", "may not see every topic");

    let (script, session) = start();
    script.lock().offline = Some(1);
    let refused = session.run(&format!("{FIND} --format json")).expect(1).json()["refused"][0].clone();
    assert_eq!((&refused["partition"], &refused["error"]["kind"]), (&json!(1), &json!("unavailable")));
}

#[test]
fn an_id_that_may_be_missing_from_the_listing_is_undecided() {
    let missing = format!(
        "undecided-transaction its transactional id may be in a partition of {LOG} that could not be asked: 1"
    );
    for error in [COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, NOT_COORDINATOR] {
        check(|script| script.coordinator_error = error, 3, &missing, &format!("{LOG}-1: error {error}"));
    }
    let hidden = "undecided-transaction its transactional id may be one that the user may not describe";
    check(|script| script.coordinator_error = TRANSACTIONAL_ID_AUTHORIZATION_FAILED, 3, hidden, "");
}

#[test]
fn an_id_that_another_users_acl_hides_is_not_called_hanging() {
    let hidden = "undecided-transaction its transactional id may be one that the user may not describe";
    for literal_or_prefixed in [("app", LITERAL), ("ap", PREFIXED)] {
        check(|script| script.denying_acl = Some(literal_or_prefixed), 3, hidden, "");
    }

    let (script, session) = start();
    script.lock().denying_acl = Some(("app", LITERAL));
    session.run("find-hanging @").expect(3).prints("first ACL locks out every other user");

    let unreadable =
        "undecided-transaction its transactional id may be hidden by an ACL that the user cannot read";
    let edit = |acls_error| {
        move |script: &mut Script| {
            script.owner = None;
            script.acls_error = acls_error;
        }
    };
    check(edit(CLUSTER_AUTHORIZATION_FAILED), 3, unreadable, "");
    // The cluster has no authorizer.
    check(edit(SECURITY_DISABLED), 1, "hanging-transaction no transactional id has its producer id", "");
}

#[test]
fn failovers_are_retried_and_large_topics_are_checked_in_full() {
    let (script, session) = start();
    script.lock().partitions = 5000;
    script.lock().before = Some(|script, key, earlier| match key {
        ApiKey::DescribeProducers => {
            script.producers_error = if earlier == 0 { NOT_LEADER_OR_FOLLOWER } else { NO_ERROR }
        }
        ApiKey::DescribeTransactions => {
            script.coordinator_error = if earlier == 0 { COORDINATOR_LOAD_IN_PROGRESS } else { NO_ERROR }
        }
        _ => {}
    });
    let run = session.run("find-hanging @").expect(1);
    assert!(run.text().ends_with("5,000 partitions · 1 open transaction · 1 hanging\n"), "{}", run.text());
}

/// Without partition verification, a producer that skips AddPartitionsToTxn leaves a transaction that hangs.
#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_printed_command_unblocks_a_real_partition() {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    let settings = [&QUIET[..], &["transaction.partition.verification.enable=false"]].concat();
    let broker = kafka.start(&session.path("broker"), &settings).unwrap();
    session.bootstrap = broker.address();
    session.configure(&["client.id=operator"]);
    let client = || Client::new(&[broker.address().parse().unwrap()]);
    client().create_topic("orders", 2, 1, &[]).unwrap();

    // A record and its marker take offsets 0 and 1. The late record at offset 2 never gets a marker.
    let mut late = Producer::init(client(), "late", Protocol::V1).unwrap();
    late.send("orders", &[0], b"committed").unwrap();
    late.end(true).unwrap();
    wait_for("the commit", || client().transaction_state("late").unwrap() == "CompleteCommit");
    produce(&broker.address(), "orders", &late_record(late.producer_id()));

    // Neither an ordinary open transaction nor one that the late record blocks may be reported.
    let mut open = Producer::init(client(), "open", Protocol::V2).unwrap();
    open.send("orders", &[1], b"open").unwrap();
    let mut busy = Producer::init(client(), "busy", Protocol::V2).unwrap();
    busy.send("orders", &[0], b"blocked").unwrap();
    busy.end(true).unwrap();
    wait_for("the commit", || client().transaction_state("busy").unwrap() == "CompleteCommit");
    assert_eq!(last_stable_offset(&broker.address(), "orders"), 2);

    let findings = session.run("find-hanging @ --format ndjson").expect(1).lines();
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    let facts = ["kind", "partition", "transactionalId", "startOffset", "lastStableOffset"]
        .map(|key| finding[key].clone());
    assert_eq!(Value::from(facts), json!(["hanging-transaction", 0, "late", 2, 2]));

    let [history, abort] = [0, 1].map(|step| finding["remedy"][step]["command"].as_str().unwrap());
    session.run(history.strip_prefix("redrive ").unwrap()).expect(0).prints("PrepareCommit");
    let listed = session.run("list @ --state Ongoing --format ndjson").expect(0).json();
    assert_eq!(listed["transactionalId"], "open");

    // The abort marker takes offset 5, after the blocked record and its marker.
    let mut tool = kafka.java(&[]);
    tool.arg("org.apache.kafka.tools.TransactionsCommand").args(abort.split(' ').skip(1));
    redrive_kafka::output(tool.current_dir(session.path(""))).unwrap();
    assert_eq!(last_stable_offset(&broker.address(), "orders"), 6);
    assert_eq!(client().read_committed("orders", 0).unwrap(), ["committed", "blocked"]);

    // Transactions that complete during a check are not reported.
    thread::scope(|scope| {
        let checks = scope.spawn(|| (0..30).for_each(|_| drop(session.run("find-hanging @").expect(0))));
        while !checks.is_finished() {
            busy.send("orders", &[0, 1], b"racing").unwrap();
            busy.end(true).unwrap();
        }
    });
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn a_running_brokers_directory_agrees_with_it_after_retention_delete_records_and_compaction() {
    let kafka = Kafka::for_test();
    let mut session = Session::without_cluster();
    let settings = [
        "transaction.partition.verification.enable=false",
        "transaction.state.log.num.partitions=1",
        "log.initial.task.delay.ms=100",
        "log.retention.check.interval.ms=200",
        "log.flush.start.offset.checkpoint.interval.ms=100",
        "log.cleaner.backoff.ms=100",
    ];
    let mut broker = kafka.start(&session.path("broker"), &[&QUIET[..], &settings].concat()).unwrap();
    let address = broker.address();
    session.bootstrap = address.clone();
    let dir = broker.log_dir();
    let client = || Client::new(&[address.parse().unwrap()]);

    // Each topic gets a record and its marker, a late record at offset 2, and three plain records. In segments of 120
    // bytes, each batch has its own. The last number is the last stable offset once the topic has lost records.
    let topics = [
        ("expired", "1048576", 6),
        ("one-segment", "120", 5),
        ("two-segments", "120", 4),
        ("inside-a-segment", "1048576", 4),
        ("to-the-end", "1048576", 6),
        ("without-marker", "120", 2),
        ("compacted", "120", 2),
    ];
    let plain = || BatchSpec { base_timestamp: now_ms(), ..BatchSpec::single(0, b"key".to_vec(), None) };
    for (topic, segment_bytes, _) in topics {
        client().create_topic(topic, 1, 1, &[("internal.segment.bytes", segment_bytes)]).unwrap();
        let mut late = Producer::init(client(), topic, Protocol::V1).unwrap();
        late.send(topic, &[0], b"committed").unwrap();
        late.end(true).unwrap();
        wait_for("the commit", || client().transaction_state(topic).unwrap() == "CompleteCommit");
        produce(&address, topic, &late_record(late.producer_id()));
        (0..3).for_each(|_| produce(&address, topic, &plain()));
    }
    configure(&address, "expired", &[("retention.ms", "1")]);
    configure(&address, "one-segment", &[("retention.bytes", "1")]);
    configure(&address, "two-segments", &[("retention.bytes", "100")]);
    configure(&address, "compacted", &[("cleanup.policy", "compact"), ("min.cleanable.dirty.ratio", "0")]);
    for (topic, before) in [("inside-a-segment", 4), ("to-the-end", 6), ("without-marker", 2)] {
        delete_records(&address, topic, before);
    }
    let has_line = |file, line| fs::read_to_string(dir.join(file)).is_ok_and(|text| text.contains(line));
    for (topic, _, stable) in topics {
        wait_for(topic, || last_stable_offset(&address, topic) == stable);
    }
    wait_for("the marker's deletion", || !dir.join(format!("without-marker-0/{:020}.log", 1)).exists());
    wait_for("the checkpoint", || has_line("log-start-offset-checkpoint", "to-the-end 0 6"));
    wait_for("the compaction", || has_line("cleaner-offset-checkpoint", "compacted 0 2"));

    // Returns the number of hanging transactions.
    let compare = || {
        let hanging = |input: &str| {
            let findings = session.run(&format!("find-hanging {input} --format ndjson")).lines();
            let facts = ["kind", "topic", "producerId", "startOffset", "lastStableOffset"];
            Vec::from_iter(findings.iter().map(|finding| facts.map(|key| finding[key].clone())))
        };
        let live = hanging("@");
        assert_eq!(hanging(&dir.display().to_string()), live);
        for (topic, ..) in topics {
            let read = session.run(&format!("read {} {topic}-0 --format json", dir.display())).json();
            assert_eq!(read["lastStableOffset"], last_stable_offset(&address, topic), "{topic}");
        }
        live.len()
    };
    assert_eq!(compare(), 7);

    // No late record is called committed, and the printed abort works although its start offset is deleted.
    let found = session.run(&format!("find-hanging {} --format ndjson", dir.display())).expect(1);
    assert!(!found.text().contains("this transaction was committed"), "{}", found.text());
    let finding = found.lines().into_iter().find(|finding| finding["topic"] == "one-segment").unwrap();
    let abort = finding["remedy"][0]["command"].as_str().unwrap().replace("HOST:PORT", &address);
    let mut tool = kafka.java(&[]);
    redrive_kafka::output(
        tool.arg("org.apache.kafka.tools.TransactionsCommand").args(abort.split(' ').skip(1)),
    )
    .unwrap();
    assert_eq!(last_stable_offset(&address, "one-segment"), 7);
    wait_for("retention", || !dir.join(format!("one-segment-0/{:020}.log", 5)).exists());
    assert_eq!(compare(), 6);

    // A startup forgets the transactions of logs that are empty from their start offset on.
    broker.stop().unwrap();
    broker.restart().unwrap();
    assert_eq!(compare(), 4);
    // If a log is empty from its start offset on, crash recovery leaves no snapshot to show what it has forgotten.
    produce(&address, "to-the-end", &plain());
    broker.kill();
    broker.restart().unwrap();
    // Recovery reads the active segment from its first batch, which can bring a forgotten transaction back.
    assert!(compare() >= 4);
}

fn call<R: Request>(address: &str, request: &R, version: i16) -> R::Response {
    let connection = redrive_wire::Connection::connect(address, std::time::Duration::from_secs(60));
    connection.unwrap().call_at(request, version).unwrap()
}

fn last_stable_offset(address: &str, topic: &'static str) -> i64 {
    use list_offsets_request::*;
    let latest = ListOffsetsPartition::default().with_timestamp(LATEST);
    let topic = ListOffsetsTopic::default().with_name(TopicName(topic.into())).with_partitions(vec![latest]);
    let request = ListOffsetsRequest::default()
        .with_replica_id(CONSUMER_REPLICA_ID.into())
        .with_isolation_level(READ_COMMITTED);
    call(address, &request.with_topics(vec![topic]), LIST_OFFSETS_VERSION).topics[0].partitions[0].offset
}

/// The second record of a producer, which it has created before its commit.
fn late_record(producer_id: i64) -> BatchSpec {
    BatchSpec {
        base_sequence: 1,
        base_timestamp: now_ms() - 60_000,
        ..crate::common::data(0, producer_id, &["late"])
    }
}

fn configure(address: &str, topic: &'static str, settings: &[(&'static str, &'static str)]) {
    use incremental_alter_configs_request::*;
    const TOPIC_RESOURCE: i8 = 2;
    let config = |&(name, value): &(&'static str, &'static str)| {
        AlterableConfig::default().with_name(name.into()).with_value(Some(value.into()))
    };
    let resource = AlterConfigsResource::default()
        .with_resource_type(TOPIC_RESOURCE)
        .with_resource_name(topic.into())
        .with_configs(settings.iter().map(config).collect());
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    assert_eq!(call(address, &request, 1).responses[0].error_code, NO_ERROR);
}

fn delete_records(address: &str, topic: &'static str, before: i64) {
    use delete_records_request::*;
    let partition = DeleteRecordsPartition::default().with_offset(before);
    let topic =
        DeleteRecordsTopic::default().with_name(TopicName(topic.into())).with_partitions(vec![partition]);
    let request = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(30_000);
    assert_eq!(call(address, &request, 2).topics[0].partitions[0].error_code, NO_ERROR);
}

fn produce(address: &str, topic: &'static str, batch: &BatchSpec) {
    use produce_request::*;
    let partition = PartitionProduceData::default().with_records(Some(batch.encode().into()));
    let topic =
        TopicProduceData::default().with_name(TopicName(topic.into())).with_partition_data(vec![partition]);
    let request = ProduceRequest::default()
        .with_transactional_id(Some(TransactionalId("late".into())))
        .with_acks(-1)
        .with_timeout_ms(30_000)
        .with_topic_data(vec![topic]);
    assert_eq!(
        call(address, &request, PRODUCE_VERSION).responses[0].partition_responses[0].error_code,
        NO_ERROR
    );
}
