//! `mirror` and `probe` on three real brokers. The scenarios are the methods of [`Live`], and share one cluster, because
//! startup dominates their cost. The submodules start their own brokers.

mod archives;
mod groups;
mod rescue;
mod restart;
mod tables;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::time::Duration;

use nix::sys::signal::Signal;
use redrive_kafka::{Cluster, Controllers, Kafka, QUIET, free_port, output};
use redrive_tests::logs::{BatchSpec, encode_key};
use serde_json::{Value, json};

pub(super) use self::groups::{commit_offsets, fetch_offsets};
use super::session::{SECRET, Session, jaas};
use crate::common::{ONGOING, value, wait_for};

const PARTITIONS: usize = 6;
/// The node id of the broker that is killed.
const KILLED: i32 = 3;
const LIMIT: Duration = Duration::from_secs(120);

struct Live {
    cluster: Cluster,
    kafka: Kafka,
    session: Session,
    /// Broker 1's SASL_SSL listener. The next port requires a client certificate.
    secure_port: u16,
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn mirror_and_probe_agree_with_three_brokers() {
    let kafka = Kafka::for_test();
    let mut live = Live::start(kafka);
    live.an_absent_topic_is_not_created();
    live.fill();
    live.every_security_protocol_works();
    live.security_errors_name_their_cause();
    live.a_diverged_copy_is_replaced();

    let before = live.mirror_equals_kafka("copy");
    let profile = live.session.run("profile @ --runs 0 --format json").expect(0).json();
    assert_eq!((&profile["ids"], profile["kafka"]["brokers"].as_array().unwrap().len()), (&json!(before), 3));
    live.kill_a_leader();
    // The failover scenario has added the id `after-failover`.
    assert_eq!(live.mirror_equals_kafka("interrupted"), before + 1);
}

impl Live {
    fn start(kafka: Kafka) -> Self {
        let mut session = Session::without_cluster();
        session.create_certificates();
        for kind in ["JKS", "PKCS12"] {
            session.tool(&format!("keytool -importcert -noprompt -file ca.pem -keystore ca.{kind} -storetype {kind} -storepass hunter2"));
        }

        let users = [(256, "admin"), (512, "admin"), (512, "guest")];
        let flags =
            users.map(|(bits, name)| format!("--add-scram SCRAM-SHA-{bits}=[name={name},password=hunter2]"));
        let kafka = kafka.with_format_flags(&flags.join(" "));
        let ports = [(); 3].map(|()| free_port().unwrap());
        let settings = |id| broker_settings(&session, ports[id as usize - 1]);
        let cluster =
            Cluster::start(&kafka, &session.path("brokers"), 3, Controllers::First, settings).unwrap();
        session.bootstrap = cluster.bootstrap();
        Self { cluster, kafka, session, secure_port: ports[0] }
    }

    fn an_absent_topic_is_not_created(&self) {
        // The later commands would find the topic if an earlier one had created it.
        for line in ["mirror @ --out copy", "probe @", "mirror @ --out copy"] {
            self.session.says(line, 3, "the cluster has no __transaction_state");
        }
        assert!(self.cluster.leaders().unwrap().is_empty());
    }

    /// Gives the cluster a transaction log of about 30,000 ids, and mirrors it to `copy`.
    fn fill(&mut self) {
        let spec = "update-heavy --ids 30000 --transactions 10 --gaps 0 --prepare-commit 0 --prepare-abort 0";
        self.session.run(&format!("generate {spec} --partitions {PARTITIONS} --out generated")).expect(0);
        self.cluster.create_transaction_log(Some(&self.session.path("generated"))).unwrap();
        self.kafka
            .compile(&["TransactionDriver.java", "Topics.java"], &self.session.path("classes"))
            .unwrap();
        self.session.run("mirror @ --out copy").expect(0);
    }

    fn log_in(&mut self, mechanism: &str, user: &str, password: &str, truststore: &str) {
        self.session.bootstrap = format!("127.0.0.1:{}", self.secure_port);
        let store = format!("ssl.truststore.location={truststore}\nssl.truststore.password=hunter2");
        self.session.configure(&["security.protocol=SASL_SSL", &store, &jaas(mechanism, user, password)]);
    }

    fn every_security_protocol_works(&mut self) {
        for (mechanism, truststore) in
            [("SCRAM-SHA-256", "ca.JKS"), ("SCRAM-SHA-512", "ca.PKCS12"), ("PLAIN", "ca.pem")]
        {
            self.log_in(mechanism, "admin", SECRET, truststore);
            let run = self.session.run("mirror @ --out copy -v --format json").expect(0);
            assert!(
                run.json()["fetchedBytes"] == 0 && !run.stderr.contains("delete.retention.ms"),
                "{run:?}"
            );
        }

        self.session.bootstrap = format!("127.0.0.1:{}", self.secure_port + 1);
        let stores =
            "ssl.truststore.location=ca.JKS\nssl.keystore.location=node.p12\nssl.keystore.password=hunter2";
        self.session.configure(&["security.protocol=SSL", stores]);
        self.session.run("mirror @ --out copy").expect(0);
    }

    fn security_errors_name_their_cause(&mut self) {
        self.log_in("SCRAM-SHA-512", "admin", "hunter22", "ca.pem");
        self.session.says("probe @ -vvv", 3, "check the username and password");
        self.log_in("SCRAM-SHA-512", "admin", SECRET, "other.pem");
        self.session.says("probe @", 3, "the broker's CA");
        for lines in [&[][..], &["security.protocol=SSL", "ssl.truststore.location=ca.pem"]] {
            self.session.configure(lines);
            self.session.says("probe @", 3, "matches the listener");
        }

        self.log_in("SCRAM-SHA-512", "guest", SECRET, "ca.pem");
        self.session.says("mirror @ --out copy", 3, "add an ACL on the topic");

        // The remaining scenarios run with only the documented ACLs.
        let allow = "--add --allow-principal User:guest --operation";
        self.tool("AclCommand", &format!("{allow} Read --topic __transaction_state"));
        wait_for("the ACL", || self.session.run("probe @").stderr.contains("DESCRIBE ACL"));
        self.tool(
            "AclCommand",
            &format!("{allow} Describe --transactional-id redrive-probe- --resource-pattern-type prefixed"),
        );
        wait_for("the load", || {
            self.session.run("probe @ --duration 0s").text().contains("stayed available")
        });
    }

    fn a_diverged_copy_is_replaced(&self) {
        let json = self.session.run("mirror @ --out copy --format json").expect(0).json();
        assert_divergence_is_replaced(&self.session, &json, 0);
    }

    /// Compares every id with Kafka's list, and every tenth with its description. Returns the number of ids.
    fn mirror_equals_kafka(&self, dir: &str) -> usize {
        let rows = self.session.run(&format!("list {dir} --format ndjson")).expect(0).lines();
        let leaders = self.cluster.leaders().unwrap();
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let leader = |row: &Value| leaders[row["partition"].as_u64().unwrap() as usize];

        let ours = rows.iter().map(|row| {
            vec![
                text(&row["transactionalId"]),
                leader(row).to_string(),
                row["producerId"].to_string(),
                text(&row["transactionStatus"]),
            ]
        });

        let listed = self.tool("TransactionsCommand", "list");
        let theirs = listed.lines().filter(|line| line.contains('\t')).skip(1);
        let theirs: BTreeSet<Vec<_>> =
            theirs.map(|line| line.split_whitespace().map(str::to_owned).collect()).collect();
        assert_eq!(theirs.symmetric_difference(&ours.collect()).next(), None);
        assert!(rows.len() > 29_000);

        let mut sample: Vec<_> = rows.iter().step_by(10).collect();
        sample.sort_by_key(|row| text(&row["transactionalId"]));
        let ids: Vec<_> = sample.iter().map(|row| text(&row["transactionalId"])).collect();
        self.session.write("ids", ids.join("\n"));
        let args = [
            "TransactionDriver",
            &self.cluster.bootstrap(),
            "sample",
            "described",
            &PARTITIONS.to_string(),
            "ids",
        ];
        output(
            self.kafka.java(&[&self.session.path("classes")]).args(args).current_dir(self.session.path("")),
        )
        .unwrap();

        let described = self.session.read("described");
        fs::remove_file(self.session.path("described")).unwrap();
        assert_eq!(described.lines().count(), sample.len());
        for (line, row) in described.lines().zip(sample) {
            assert_eq!(serde_json::from_str::<Value>(line).unwrap(), description(row, leader(row)));
        }
        rows.len()
    }

    fn kill_a_leader(&mut self) {
        let before = self.cluster.leaders().unwrap();
        let moved: Vec<_> = (0..PARTITIONS).filter(|&partition| before[partition] == KILLED).collect();
        let mut probe = self.session.spawn("probe @ --interval 20ms --out report");
        probe.wait_for("probing");

        // The broker is killed in the middle of a copy, which must finish without fetching a byte twice.
        let mirror =
            self.session.spawn("mirror @ --out interrupted --max-rate 20M --timeout 2m --format json");
        let size = |dir: &str| -> u64 {
            let segments = moved
                .iter()
                .map(|n| self.session.path(&format!("{dir}/__transaction_state-{n}/{:020}.log", 0)));
            segments.flat_map(fs::metadata).map(|file| file.len()).sum()
        };
        wait_for("the first batches", || size("interrupted") > 0);
        self.cluster.broker(KILLED).kill();
        assert!(size("interrupted") < size("copy"));
        let json = mirror.finish().expect(0).json();
        assert_eq!((size("interrupted"), &json["fetchedBytes"]), (size("copy"), &json["bytes"]));

        // The cluster takes a new transaction, and the probe has seen each partition move.
        let args = "--topic orders --num-records 5 --record-size 1 --throughput -1 --transactional-id after-failover";
        self.tool("ProducerPerformance", args);
        wait_for("the windows", || {
            self.session.read("probe.out").matches("DISCONNECTED").count() >= moved.len()
        });
        print!("{}", probe.stop(Signal::SIGINT).expect(0).text());
        moved.iter().for_each(|&partition| {
            assert_window_agrees(&mut self.cluster, &self.session, "__transaction_state", partition)
        });

        wait_for("the commit", || {
            self.session.run("mirror @ --out interrupted").expect(0);
            let args = "list interrupted --state CompleteCommit --id-pattern after-failover --format ndjson";
            self.session.run(args).expect(0).lines().len() == 1
        });
        self.session.run("verify interrupted").expect(0);
    }

    fn tool(&self, class: &str, args: &str) -> String {
        let line = format!("--bootstrap-server {} {args}", self.cluster.bootstrap());
        self.kafka.tool(class, &line.split(' ').collect::<Vec<_>>()).unwrap()
    }
}

/// Gives a partition of `copy` a record that its leader lacks, as an unclean election does. `report` is the last mirror's.
fn assert_divergence_is_replaced(session: &Session, report: &Value, partition: usize) {
    let end = report["partitions"][partition]["endOffset"].as_i64().unwrap();
    let batch = BatchSpec::single(end, encode_key(0, b"lost"), Some(value(ONGOING).encode()));
    let segment = session.path(&format!("copy/__transaction_state-{partition}/{:020}.log", 0));
    fs::File::options().append(true).open(segment).unwrap().write_all(&batch.encode()).unwrap();
    session.says("mirror @ --out copy", 0, "the leader's log was truncated");
}

/// Compares the probe's window after the kill with the load in the log of the new coordinator.
fn assert_window_agrees(cluster: &mut Cluster, session: &Session, topic: &str, partition: usize) {
    /// Allows for the scheduling of three JVMs on a small machine.
    const TOLERANCE_MS: u64 = 1000;
    /// The log has local time, and every UTC offset is a multiple of this.
    const ZONE_MS: i64 = 900_000;

    let report: Value = serde_json::from_str(&session.read("report/probe.json")).unwrap();
    let number = |value: &Value| value.as_i64().unwrap();
    let mut windows = report["windows"].as_array().unwrap().iter();
    let window = windows
        .rfind(|window| {
            window["topic"] == topic && window["partition"] == partition && window["fromBroker"] == KILLED
        })
        .unwrap();

    // The log has the duration of the load, and the time of its end.
    let marker = format!("metadata from {topic}-{partition} ");
    let find = |log: &str| {
        log.lines()
            .rfind(|line| line.contains("Finished loading") && line.contains(&marker))
            .map(str::to_owned)
    };
    let line = cluster.broker(number(&window["toBroker"]) as i32).wait_for("the load", LIMIT, find).unwrap();
    let logged_ms: i64 =
        line.split_once(" in ").unwrap().1.split([' ', 'm']).next().unwrap().parse().unwrap();
    let finished: jiff::Timestamp = format!("{}Z", line.split(' ').next().unwrap()).parse().unwrap();

    // The window must end with the load. The remainder removes the time zone from the difference.
    let late_ms = number(&window["startMs"]) + number(&window["durationMs"]) - finished.as_millisecond();
    let late_ms = (late_ms + ZONE_MS / 2).rem_euclid(ZONE_MS) - ZONE_MS / 2;
    let phases = window["phases"].as_array().unwrap().iter();
    let loading = phases.filter(|phase| phase["cause"] == "COORDINATOR_LOAD_IN_PROGRESS");
    let seen_ms: i64 = loading.map(|phase| number(&phase["durationMs"])).sum();
    println!(
        "{topic}-{partition}: load logged as {logged_ms} ms, seen as {seen_ms} ms, and over {late_ms} ms later"
    );
    assert!((-2..TOLERANCE_MS as i64).contains(&late_ms), "{line}\n{window}");
    assert!(seen_ms > 0 && seen_ms.abs_diff(logged_ms) < TOLERANCE_MS, "{line}\n{window}");
}

fn broker_settings(session: &Session, port: u16) -> Vec<String> {
    let dir = session.path("").display().to_string();
    let security = "org.apache.kafka.common.security";
    let settings = format!(
        "listeners+=SASL_SSL://127.0.0.1:{port},SSL://127.0.0.1:{}
         listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL,SSL:SSL
         transaction.state.log.num.partitions={PARTITIONS}
         default.replication.factor=2
         ssl.keystore.location={dir}/node.p12
         ssl.keystore.password=hunter2
         ssl.truststore.location={dir}/ca.JKS
         listener.name.ssl.ssl.client.auth=required
         sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512
         listener.name.sasl_ssl.plain.sasl.jaas.config={security}.plain.PlainLoginModule required user_admin=\"hunter2\";
         listener.name.sasl_ssl.scram-sha-256.sasl.jaas.config={security}.scram.ScramLoginModule required;
         listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config={security}.scram.ScramLoginModule required;
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
         super.users=User:ANONYMOUS;User:admin;User:CN=node,O=redrive",
        port + 1
    );
    settings.lines().chain(QUIET).map(|line| line.trim().to_owned()).collect()
}

/// Converts a row of `redrive list` to the format of `TransactionDriver.java`.
fn description(row: &Value, coordinator: i32) -> Value {
    let topics = row["transactionPartitions"].as_array().into_iter().flatten();
    let partitions = topics.flat_map(|topic| {
        topic["partitionIds"].as_array().unwrap().iter().map(|id| (topic["topic"].as_str(), id.as_i64()))
    });
    json!({
        "transactionalId": row["transactionalId"],
        "partition": row["partition"],
        "coordinatorId": coordinator,
        "state": row["transactionStatus"],
        "producerId": row["producerId"],
        "producerEpoch": row["producerEpoch"],
        "transactionTimeoutMs": row["transactionTimeoutMs"],
        "transactionStartTimeMs": row["transactionStartTimestampMs"],
        "topicPartitions": partitions.collect::<BTreeSet<_>>(),
    })
}
