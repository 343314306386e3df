//! The states of a cluster in which the commands are compared with Kafka's clients.
//!
//! Each state is a function that changes the cluster and calls [`Oracle::compare`]. The states of one test share its
//! brokers, and each can also run alone.

use std::env;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use redrive_kafka::{Cluster, Controllers, Kafka, free_port};
use serde_json::json;

use super::admin::{self, GROUP, READ, TOPIC, TRANSACTIONAL_ID, WRITE};
use super::comparison::{ATTEMPTS, ID, Oracle};
use crate::cluster::issuer::{response, token_response};
use crate::common::{wait_for, write_file};

const OAUTH: &str = "org.apache.kafka.common.security.oauthbearer";

/// A name for `REDRIVE_STATES`, and the function that sets up and checks the state.
type State = (&'static str, fn(&mut Fixture));

const ONE_BROKER: &[State] = &[
    ("new-and-empty", new_and_empty),
    ("tiered", tiered),
    ("being-compacted", being_compacted),
    ("partly-authorized", partly_authorized),
    ("failing-token-endpoint", failing_token_endpoint),
    ("throttled", throttled),
    ("not-yet-started", not_yet_started),
];
const TOO_FEW_BROKERS: &[State] = &[("too-few-brokers", too_few_brokers)];
const TWO_BROKERS: &[State] = &[("below-min-isr", below_min_isr), ("leaderless", leaderless)];

struct Fixture {
    // The brokers stop before their directory is deleted.
    cluster: Cluster,
    oracle: Oracle,
    oauth_port: u16,
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep oracle"]
fn commands_agree_with_kafkas_clients_on_one_broker() {
    run(ONE_BROKER, 1, |oracle, oauth_port| {
        format!(
            "listeners+=OAUTH://127.0.0.1:{oauth_port}
             listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,OAUTH:SASL_PLAINTEXT
             listener.name.oauth.sasl.enabled.mechanisms=OAUTHBEARER
             listener.name.oauth.oauthbearer.sasl.jaas.config={OAUTH}.OAuthBearerLoginModule required;
             listener.name.oauth.oauthbearer.sasl.server.callback.handler.class=AnyTokenValidator
             authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
             super.users=User:ANONYMOUS;User:root
             remote.log.storage.system.enable=true
             remote.log.storage.manager.class.name=MemoryRemoteStorage
             remote.log.metadata.manager.listener.name=PLAINTEXT
             remote.log.manager.task.interval.ms=300
             rlmm.config.remote.log.metadata.topic.replication.factor=1
             rlmm.config.remote.log.metadata.topic.num.partitions=1
             rsm.config.fault.file={}
             log.initial.task.delay.ms=100
             log.retention.check.interval.ms=300
             log.cleaner.backoff.ms=100
             log.cleaner.dedupe.buffer.size=4000000",
            oracle.session.path("remote-fault").display()
        )
    });
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep oracle"]
fn commands_agree_with_kafkas_clients_with_too_few_brokers() {
    run(TOO_FEW_BROKERS, 1, |_, _| "transaction.state.log.replication.factor=3".to_owned());
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep oracle"]
fn commands_agree_with_kafkas_clients_after_the_loss_of_a_broker() {
    run(TWO_BROKERS, 2, |_, _| String::new());
}

/// Starts a cluster with these further settings, if any of its states is selected.
fn run(states: &[State], brokers: usize, settings: fn(&Oracle, u16) -> String) {
    let names = env::var("REDRIVE_STATES").unwrap_or_default();
    let names: Vec<_> = names.split_terminator(',').collect();
    let known: Vec<_> =
        [ONE_BROKER, TOO_FEW_BROKERS, TWO_BROKERS].concat().iter().map(|state| state.0).collect();
    assert!(names.iter().all(|name| known.contains(name)), "REDRIVE_STATES takes {known:?}");
    let selected: Vec<_> =
        states.iter().filter(|state| names.is_empty() || names.contains(&state.0)).collect();
    if selected.is_empty() {
        return;
    }

    let oracle = Oracle::new(Kafka::for_test());
    let oauth_port = free_port().unwrap();
    // With one partition each, the clients' ids meet every fault of a coordinator.
    let settings = format!(
        "transaction.state.log.num.partitions=1
         offsets.topic.num.partitions=1
         auto.create.topics.enable=false
         {}",
        settings(&oracle, oauth_port)
    );
    let lines = |_| settings.lines().map(|line| line.trim().to_owned()).collect();
    let cluster =
        Cluster::start(&oracle.kafka, &oracle.session.path("cluster"), brokers, Controllers::First, lines)
            .unwrap();

    let mut fixture = Fixture { cluster, oracle, oauth_port };
    fixture.log_out();
    admin::create_topic(&fixture.cluster, "scratch", &[]);
    fixture.fill("plain", 100, &[]);

    for (name, state) in selected {
        eprintln!("state {name}");
        state(&mut fixture);
        fixture.log_out();
    }
}

impl Fixture {
    /// Creates a topic with keys from 0, whose values have 200 bytes.
    fn fill(&self, topic: &'static str, keys: usize, settings: &[&'static str]) {
        admin::create_topic(&self.cluster, topic, settings);
        self.oracle.client(&format!("put {topic} 0 {keys}"));
    }

    /// Uses the token endpoint, which fails for the first `outage`.
    fn log_in(&mut self, user: &str, outage: Duration) {
        let now = redrive_tools::text::now_ms() / 1000;
        let parts = [json!({"alg": "RS256"}), json!({"sub": user, "iat": now, "exp": now + 3600})];
        let token =
            format!("{}.{user}", parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join("."));
        let started = Instant::now();
        self.oracle.issuer.respond_with(move |_| {
            if started.elapsed() < outage { response(503, "{}") } else { token_response(&token, 3600) }
        });
        self.oracle.session.bootstrap = format!("127.0.0.1:{}", self.oauth_port);
        self.oracle.session.configure(&[
            "security.protocol=SASL_PLAINTEXT",
            "sasl.mechanism=OAUTHBEARER",
            &format!("sasl.login.callback.handler.class={OAUTH}.OAuthBearerLoginCallbackHandler"),
            &format!("sasl.oauthbearer.token.endpoint.url={}", self.oracle.issuer.url),
            &format!("sasl.jaas.config={OAUTH}.OAuthBearerLoginModule required clientId='ops' clientSecret='hunter2';"),
        ]);
    }

    fn log_out(&mut self) {
        self.oracle.session.bootstrap = self.cluster.bootstrap();
        self.oracle.session.configure(&[]);
    }
}

fn new_and_empty(Fixture { cluster, oracle, .. }: &mut Fixture) {
    // Only a client creates the coordinators' topics.
    oracle.session.says("list @", 3, "Kafka creates it for the first transactional producer");
    admin::create_topic(cluster, "empty", &[]);
    assert_eq!(oracle.compare("empty", &[]), 0);
}

fn not_yet_started(Fixture { cluster, oracle, .. }: &mut Fixture) {
    cluster.broker(1).stop().unwrap();
    assert_eq!(oracle.compare_during("plain", &[], || cluster.broker(1).restart().unwrap()), 100);
}

fn tiered(fixture: &mut Fixture) {
    fixture.fill(
        "tiered",
        5000,
        &["remote.storage.enable=true", "local.retention.ms=1000", "internal.segment.bytes=200000"],
    );
    let Fixture { cluster, oracle, .. } = fixture;
    wait_for("the deletion of the local segments", || admin::local_start_offset(cluster, "tiered") == 5000);

    // `MemoryRemoteStorage.java` reads the fault from this file: its kind, and the percentage of reads that it affects.
    for (fault, failing, keys) in
        [("slow 50", &[][..], 5000), ("failing 50", &[], 5000), ("slow 100", &["topic"], 0)]
    {
        write_file(oracle.session.path("remote-fault"), fault);
        assert_eq!(oracle.compare("tiered", failing), keys);
    }
}

fn throttled(fixture: &mut Fixture) {
    // More than the quota allows in its window of about 10 s.
    fixture.fill("large", 12_000, &[]);
    admin::set_quota(&fixture.cluster, "consumer_byte_rate", Some(200_000.0));
    assert_eq!(fixture.oracle.compare("large", &[]), 12_000);
    // Now not even one batch fits.
    admin::set_quota(&fixture.cluster, "consumer_byte_rate", Some(1000.0));
    fixture.oracle.session.says("mirror @ --topic large --out stalled --timeout 3s", 3, "consumer_byte_rate");
    admin::set_quota(&fixture.cluster, "consumer_byte_rate", None);
}

fn being_compacted(fixture: &mut Fixture) {
    let settings = [
        "cleanup.policy=compact",
        "delete.retention.ms=100",
        "segment.ms=100",
        "min.cleanable.dirty.ratio=0",
    ];
    fixture.fill("table", 3000, &settings);
    let Fixture { cluster, oracle, .. } = fixture;
    // The mirror has the first keys when they are deleted, and reaches their tombstones only after those have expired.
    let slow = oracle.session.spawn("mirror @ --topic table --out copy --max-rate 80K");
    oracle.client("purge table 0 2500");
    slow.finish().expect(0);
    // 500 keys remain, and `purge` writes one of its own.
    assert_eq!(oracle.compare("table", &[]), 501);

    // Another 100 tombstones expire between two runs, and the retention is raised after that.
    oracle.session.run("mirror @ --topic table --out copy").expect(0);
    oracle.client("purge table 2500 2600");
    admin::configure_topic(cluster, "table", "delete.retention.ms", "86400000");
    assert_eq!(oracle.compare("table", &[]), 401);
}

fn partly_authorized(fixture: &mut Fixture) {
    fixture.log_in("shop", Duration::ZERO);
    let Fixture { cluster, oracle, .. } = fixture;
    let allow =
        |operation, resource_type, name| admin::allow(cluster, "shop", operation, resource_type, name);

    // A consumer, which may also read the offsets' log.
    allow(READ, GROUP, "*");
    allow(READ, TOPIC, "scratch");
    allow(READ, TOPIC, "__consumer_offsets");
    oracle.compare("plain", &["transaction", "topic", "transaction-log"]);

    allow(WRITE, TRANSACTIONAL_ID, ID);
    allow(WRITE, TOPIC, "scratch");
    allow(READ, TOPIC, "plain");
    assert_eq!(oracle.compare("plain", &["transaction-log"]), 100);
}

fn failing_token_endpoint(fixture: &mut Fixture) {
    fixture.log_in("root", Duration::from_secs(4));
    assert_eq!(fixture.oracle.compare("plain", &[]), 100);
    fixture.log_in("root", Duration::MAX);
    fixture.oracle.compare("plain", &ATTEMPTS);
}

fn too_few_brokers(Fixture { cluster, oracle, .. }: &mut Fixture) {
    oracle.compare("plain", &["transaction", "transaction-log"]);
    let cause =
        "transaction.state.log.replication.factor is 3 and the cluster has 1 broker; lower that setting";
    oracle.session.says("probe @ --duration 0s", 0, cause);

    let broker = cluster.broker(1);
    broker.stop().unwrap();
    broker.command().arg("transaction.state.log.replication.factor=1");
    broker.restart().unwrap();
    oracle.compare("plain", &[]);
}

fn below_min_isr(Fixture { cluster, oracle, .. }: &mut Fixture) {
    oracle.compare("plain", &[]);
    cluster.broker(2).stop().unwrap();
    oracle.compare("plain", &["transaction", "commit"]);
    oracle.compare_during("plain", &[], || cluster.broker(2).restart().unwrap());
}

fn leaderless(Fixture { cluster, oracle, .. }: &mut Fixture) {
    cluster.create_transaction_log(None).unwrap();
    cluster.create_offsets_log(None).unwrap();
    for topic in ["plain", "__transaction_state", "__consumer_offsets"] {
        admin::move_to(cluster, topic, 2);
    }
    cluster.broker(2).stop().unwrap();
    oracle.compare("plain", &ATTEMPTS);
    // Each topic now has one replica, and still min.insync.replicas=2.
    assert_eq!(oracle.compare_during("plain", &[], || cluster.broker(2).restart().unwrap()), 100);
}
