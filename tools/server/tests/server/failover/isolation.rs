//! Nodes that lose their peers, or fall behind them, while clients can still connect.

use std::collections::BTreeMap;

use redrive_kafka::Kafka;

use super::cluster::{Cluster, NODES, REPLICAS, SHORT_HOLD, TOPIC, client, others, until};
use super::proxy::Link;
use crate::harness::{Socket, require_kcat};
use crate::outcome::HasOutcome;
use crate::programs::Program;
use crate::requests::{create_partitions, metadata};

/// Each client knows only the leader's address at first, and has no reason to connect to another node.
#[test]
#[ignore = "needs Java and kcat; run by .ci/run external"]
fn clients_leave_a_leader_that_has_lost_its_peers() {
    require_kcat();
    let kafka = Kafka::for_test();
    let cluster = Cluster::running(SHORT_HOLD);
    cluster.until_brokers(cluster.leader(), 3);

    let leader = cluster.leader();
    let bootstrap = [cluster.addresses[leader]];
    let mut java = Program::java(&kafka, &bootstrap, &format!("ConsoleProducer --topic {TOPIC} --sync"));
    let mut kcat = Program::kcat(&bootstrap, &format!("-P -t {TOPIC}"));
    let consumer = Program::kcat(&bootstrap, &format!("-C -t {TOPIC} -q"));

    // kcat reads its input in blocks of 1,024 bytes.
    let mut send = |word: &str| {
        java.write(&format!("java-{word}\n"));
        kcat.write(&format!("{:1023}\n", format!("kcat-{word}")));
    };
    send("before");
    until("the first records are consumed", || consumer.printed().matches("-before").count() == 2);

    // A spurious election may have moved the clients.
    let leader = cluster.leader();
    let step_downs = || cluster.output(leader).matches("stopped leading").count();
    let before = step_downs();
    cluster.isolate(leader);
    until("the leader steps down", || step_downs() > before);

    send("after");
    until("librdkafka produces and consumes again", || consumer.printed().contains("kcat-after"));
    until("the Java client produces again", || consumer.printed().contains("java-after"));
    java.finish().unwrap();
    kcat.finish().unwrap();

    cluster.reconnect();
    until("the old leader accepts clients again", || cluster.metadata(leader).is_some());
}

#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn a_node_that_is_behind_does_not_send_keys_to_the_wrong_partitions() {
    require_kcat();
    let mut cluster = Cluster::running(SHORT_HOLD);
    let leader = cluster.leader();
    let behind = others(leader)[0];

    // The node misses the topic's growth. Its own requests still arrive, so it knows who leads.
    for from in others(behind) {
        *cluster.link(from, behind) = Link::Cut;
    }
    assert_eq!(cluster.connect(leader).ask(&create_partitions(TOPIC, 7)).outcome(), Ok(()));

    let records = String::from_iter((0..20).map(|key| format!("key-{key}:value\n")));
    let produce = |cluster: &Cluster, node: usize| {
        let mut kcat =
            Program::kcat(&[cluster.addresses[node]], &format!("-P -E -t {TOPIC} -K : -d topic,broker"));
        kcat.write(&records).end_input();
        // Either it has got a partition count, or the node has refused to give one.
        until("kcat has asked the node", || {
            let printed = kcat.printed();
            printed.contains("partition count changed") || printed.contains("Disconnected")
        });
        kcat
    };

    // Three producers send the same keys: two through the node that is behind, and one through the leader.
    let while_running = produce(&cluster, behind);
    cluster.kill(behind);
    cluster.start(behind);
    let after_restart = produce(&cluster, behind);
    cluster.reconnect();
    for mut kcat in [while_running, after_restart, produce(&cluster, leader)] {
        kcat.finish().unwrap();
    }

    // The consumer prints `KEY=PARTITION` for each record.
    let arguments = format!("-C -t {TOPIC} -e -q -X fetch.wait.max.ms=10 -f %k=%p\\n");
    let printed = Program::kcat(&cluster.addresses, &arguments).finish().unwrap();
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    for (key, partition) in printed.lines().filter_map(|line| line.strip_prefix("key-")?.split_once('=')) {
        partitions.entry(key).or_default().push(partition);
    }

    assert_eq!(partitions.len(), 20);
    // Each key has a record from each of the three producers, and a retry can add a duplicate.
    let is_in_one_partition = |found: &Vec<&str>| found.len() >= 3 && found.iter().all(|it| *it == found[0]);
    assert!(partitions.values().all(is_in_one_partition), "{partitions:?}");
}

#[test]
fn every_node_describes_a_change_that_another_has_acknowledged() {
    let cluster = Cluster::running(&[]);
    let leader = cluster.leader();
    let [slow, _] = others(leader);
    *cluster.link(leader, slow) = Link::DelayMs(100);
    let mut sockets = cluster.addresses.map(Socket::connect);

    // Each node in turn adds a partition.
    for (node, count) in NODES.into_iter().zip(4..) {
        assert_eq!(sockets[node].ask(&create_partitions(TOPIC, count)).outcome(), Ok(()));
        for socket in &mut sockets {
            assert_eq!(socket.ask(&metadata(&[TOPIC])).topics[0].partitions.len(), count as usize);
        }
    }

    // Without the topic, the slow node would answer UNKNOWN_TOPIC_OR_PARTITION.
    client(&[cluster.addresses[leader]]).create_topic("new", 1, REPLICAS, &[]).unwrap();
    assert_eq!(sockets[slow].ask(&create_partitions("new", 2)).outcome(), Ok(()));
}
