//! The runbook's rolling restart, on a cluster with racks and a client quota.

use std::collections::BTreeSet;
use std::fs;
use std::num::NonZero;

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{
    AlterClientQuotasRequest, FetchRequest, InitProducerIdRequest, TopicName, TransactionalId,
};
use nix::sys::signal::Signal;
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, partition_for};
use redrive_kafka::{Cluster, Controllers, Kafka, QUIET, output};
use redrive_wire::Connection;
use serde_json::Value;

use super::{LIMIT, PARTITIONS, assert_divergence_is_replaced};
use crate::cluster::protocol::{
    COORDINATOR_LOAD_IN_PROGRESS, FETCH_VERSION, INIT_PRODUCER_ID_VERSION, NO_ERROR,
};
use crate::cluster::session::Session;
use crate::common::{command, wait_for};

struct Restart {
    cluster: Cluster,
    kafka: Kafka,
    session: Session,
    /// The preferred leader of each partition.
    leaders: Vec<i32>,
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep cluster"]
fn the_runbook_restarts_three_brokers() {
    let kafka = Kafka::for_test();
    let mut restart = Restart::start(kafka);
    let runbook =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operating/runbook.md")).unwrap();
    let section = runbook.split("\n## ").find(|section| section.starts_with("Rolling restart")).unwrap();
    let blocks: Vec<_> =
        section.split("```text\n").skip(1).flat_map(|rest| rest.split("```").next()).collect();
    let [preparation, probe_command, steps] = blocks[..] else { panic!("{blocks:?}") };

    // The preparation restarts no broker, so the node id is unused.
    preparation.lines().for_each(|line| restart.follow(line, 0));
    restart.a_redirected_mirror_is_complete();
    restart.a_quota_opens_no_window();

    for broker in 1..=3 {
        restart.init_producer_until_done(broker, "known");
    }
    let probe_command = probe_command.replace("$BROKERS", &restart.session.bootstrap);
    let mut probe = restart.session.spawn(probe_command.strip_prefix("redrive ").unwrap());
    probe.wait_for("probing");

    for broker in 1..=3 {
        steps.lines().for_each(|line| restart.follow(line, broker));
        assert_eq!(restart.cluster.leaders().unwrap(), restart.leaders);
        restart.only_a_new_producer_waits_for_an_id_block(broker);
    }

    print!("{}", probe.stop(Signal::SIGINT).expect(0).text());
    restart.each_partition_failed_over_and_back();
}

impl Restart {
    fn start(kafka: Kafka) -> Self {
        let mut session = Session::without_cluster();
        kafka.compile(&["TransactionDriver.java", "Topics.java"], &session.path("classes")).unwrap();
        let kafka = kafka.with_plugins(&session.path("classes"));
        let settings = |id| {
            // The timeouts keep a busy machine from causing elections.
            let settings = format!(
                "broker.rack=rack-{id}
                 replica.selector.class=TransactionDriver$RackSelector
                 transaction.state.log.num.partitions={PARTITIONS}
                 broker.session.timeout.ms=30000
                 controller.quorum.fetch.timeout.ms=10000"
            );
            settings.lines().chain(QUIET).map(|line| line.trim().to_owned()).collect()
        };
        let cluster =
            Cluster::start(&kafka, &session.path("brokers"), 3, Controllers::Each, settings).unwrap();
        session.bootstrap = cluster.bootstrap();

        let spec = "--transactions 5 --gaps 0 --prepare-commit 0 --prepare-abort 0 --out generated";
        session.run(&format!("generate update-heavy --ids 12000 --partitions {PARTITIONS} {spec}")).expect(0);
        cluster.create_transaction_log(Some(&session.path("generated"))).unwrap();
        Self { leaders: cluster.leaders().unwrap(), cluster, kafka, session }
    }

    /// Runs a line of the runbook, which must succeed.
    fn follow(&mut self, line: &str, broker: i32) {
        let line = line.replace("$BROKERS", &self.session.bootstrap);
        println!("$ {line}");
        let printed = match &line.split(' ').collect::<Vec<_>>()[..] {
            [assignment] if assignment.starts_with("BROKERS=") => return,
            ["systemctl", "stop", "kafka"] => return self.cluster.broker(broker).stop().unwrap(),
            ["systemctl", "start", "kafka"] => return self.cluster.broker(broker).restart().unwrap(),
            ["kafka-leader-election.sh", args @ ..] => self.kafka.tool("LeaderElectionCommand", args),
            ["kafka-topics.sh", args @ ..] => self
                .kafka
                .tool("TopicCommand", args)
                .inspect(|text| assert!(!text.contains("Isr:"), "{text}")),
            ["redrive", args @ ..] => output(command().args(args).current_dir(self.session.path(""))),
            _ => panic!("unknown step"),
        };
        print!("{}", printed.unwrap());
    }

    fn a_redirected_mirror_is_complete(&mut self) {
        // Broker 2 does redirect a consumer to broker 1.
        let partition = self.leaders.iter().position(|leader| *leader == 2).unwrap();
        let topic = FetchTopic::default()
            .with_topic(TopicName(TRANSACTION_STATE_TOPIC.into()))
            .with_partitions(vec![FetchPartition::default().with_partition(partition as i32)]);
        let response = self
            .connect(2)
            .call_at(&FetchRequest::default().with_topics(vec![topic]), FETCH_VERSION)
            .unwrap();
        assert_eq!(response.responses[0].partitions[0].preferred_read_replica.0, 1);

        let ids = |dir: &str| -> BTreeSet<_> {
            let rows = self.session.run(&format!("list {dir} --format ndjson")).expect(0).lines();
            rows.iter().map(|row| format!("{} {}", row["transactionalId"], row["producerEpoch"])).collect()
        };
        let json = self.session.run("mirror @ --out copy --format json").expect(0).json();
        let generated = ids("generated");
        assert!(generated.len() > 11_000 && ids("copy") == generated);
        assert_eq!(self.session.run("mirror @ --out copy --format json").expect(0).json()["fetchedBytes"], 0);

        assert_divergence_is_replaced(&self.session, &json, partition);
        assert!(ids("copy") == generated);
    }

    fn a_quota_opens_no_window(&self) {
        let client = EntityData::default()
            .with_entity_type("client-id".into())
            .with_entity_name(Some("limited".into()));
        let quota = OpData::default().with_key("request_percentage".into()).with_value(0.001);
        let entry = EntryData::default().with_entity(vec![client]).with_ops(vec![quota]);
        let response = self.cluster.call(&AlterClientQuotasRequest::default().with_entries(vec![entry]));
        assert_eq!(response.unwrap().entries[0].error_code, NO_ERROR);

        self.session.configure(&["client.id=limited"]);
        let run = self.session.run("probe @ --duration 15s").expect(0);
        print!("{}{}", run.stderr, run.text());
        run.warns("throttles the probe").prints("stayed available");
        self.session.configure(&[]);
    }

    fn only_a_new_producer_waits_for_an_id_block(&mut self, broker: i32) {
        let led = self.leaders.iter().filter(|leader| **leader == broker).count();
        let loads = |log: &str| {
            log.lines()
                .filter(|line| line.contains("Finished loading") && line.contains(TRANSACTION_STATE_TOPIC))
                .count()
        };
        assert_eq!(loads(&self.cluster.broker(broker).log().unwrap()), led);

        // The load has ended. Kafka uses the same error while it fetches a block of producer ids.
        assert_eq!(
            [self.init_producer(broker, "known"), self.init_producer(broker, "new")],
            [NO_ERROR, COORDINATOR_LOAD_IN_PROGRESS]
        );
        self.init_producer_until_done(broker, "new");
        assert_eq!(self.init_producer(broker, "next"), NO_ERROR);
    }

    fn each_partition_failed_over_and_back(&self) {
        let report: Value = serde_json::from_str(&self.session.read("restart/probe.json")).unwrap();
        for (partition, &leader) in self.leaders.iter().enumerate() {
            let windows = report["windows"].as_array().unwrap().iter();
            let moves = windows.filter(|w| w["partition"] == partition && w["fromBroker"] != w["toBroker"]);
            let moves: Vec<_> = moves.map(|w| (w["fromBroker"] == leader, w["toBroker"] == leader)).collect();
            // The partition first moved from its preferred leader, and then to it.
            assert_eq!(moves, [(true, false), (false, true)], "partition {partition}");
        }
    }

    /// Initialises a transactional id that `broker` coordinates, and returns the error code.
    fn init_producer(&mut self, broker: i32, prefix: &str) -> i16 {
        let count = NonZero::new(PARTITIONS as u32).unwrap();
        let mut ids = (0..100).map(|n| format!("{prefix}-{n}"));
        let id = ids.find(|id| self.leaders[partition_for(id.as_bytes(), count) as usize] == broker).unwrap();
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(TransactionalId(id.into())))
            .with_transaction_timeout_ms(60_000);
        self.connect(broker).call_at(&request, INIT_PRODUCER_ID_VERSION).unwrap().error_code
    }

    fn init_producer_until_done(&mut self, broker: i32, prefix: &str) {
        wait_for("a producer id", || self.init_producer(broker, prefix) == NO_ERROR);
    }

    fn connect(&mut self, broker: i32) -> Connection {
        Connection::connect(self.cluster.broker(broker).address(), LIMIT).unwrap()
    }
}
