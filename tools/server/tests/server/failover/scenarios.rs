//! The faults, and what must hold after each.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::Signal;
use redrive_kafka::{Kafka, output};
use redrive_tests::logs::reseal;
use redrive_tests::scale::scaled;

use super::checker::{History, Violation};
use super::cluster::{Cluster, LOGS, NODES, PARTITIONS, TOPIC, client, others, until};
use super::proxy::Link;
use super::workload::{Workload, Writer};
use crate::harness::Socket;
use crate::requests::{create_partitions, delete_records, delete_topics, epoch_end, list_offsets, metadata};

const MARKER_BYTES: usize = 78;

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    PauseLeader,
    IsolateLeader,
    /// The leader receives requests, but its own are lost.
    MuteLeader,
    KillAll,
    StopLeader,
    KillFollower,
}

#[test]
fn transactions_survive_kills_pauses_and_partitions() {
    use Fault::*;
    let setting = |name, default| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    let (seed, rounds) = (setting("REDRIVE_FIRST_SEED", 1), setting("REDRIVE_FAILOVERS", scaled(1, 36)));
    let mut cluster = Cluster::running(&["--raft-log-bytes=32768"]);
    let workload = Workload::start(&cluster);
    for round in 0..rounds {
        let random = |fault: &Fault| {
            let mut hasher = DefaultHasher::new();
            (seed, round, *fault as u8).hash(&mut hasher);
            hasher.finish()
        };
        let mut faults = [
            KillLeader,
            PauseLeader,
            IsolateLeader,
            [KillAll, StopLeader, MuteLeader, KillFollower][round % 4],
        ];
        faults.sort_by_key(random);
        for fault in faults {
            let leader = cluster.leader();
            thread::sleep(Duration::from_micros(random(&fault) % 50_000));
            println!("round {round}: {fault:?}, leader {leader}");
            match fault {
                KillLeader => cluster.kill(leader),
                PauseLeader => cluster.signal(leader, Signal::SIGSTOP),
                IsolateLeader => cluster.isolate(leader),
                MuteLeader => others(leader).into_iter().for_each(|to| *cluster.link(leader, to) = Link::Cut),
                StopLeader => cluster.stop(leader),
                KillFollower => cluster.kill(others(leader)[0]),
                KillAll => {
                    NODES.into_iter().for_each(|node| cluster.kill(node));
                    others(leader).into_iter().for_each(|node| cluster.start(node));
                }
            }
            workload.until_progress();
            cluster.heal();
        }
    }
    let history = History::collect(&mut cluster, workload.finish());
    let (elections, snapshots) = (cluster.count("started leading"), cluster.count("installed a snapshot"));
    println!("{} transactions, {elections} elections, {snapshots} snapshots", history.outcomes.len());
    assert_eq!(history.check(), Ok(()));
    assert!(elections >= 3 * rounds && history.outcomes.len() >= 32 * rounds);
}

/// With one batch per entry, a commit takes five entries: PrepareCommit, three markers and CompleteCommit.
#[test]
fn a_commit_is_redriven_after_a_kill_at_each_step() {
    let mut cluster = Cluster::running(&["--raft-entry-bytes=1"]);
    let mut writers = [0, 1].map(|number| Writer::new(&cluster, number));
    for round in 0..scaled(1, 4) {
        // The new leader writes all three markers, in addition to those that were replicated.
        for (entries, expected) in [3, 3, 4, 5, 6, 3].into_iter().enumerate() {
            let writer = &mut writers[(round + entries) % 2];
            // On a busy machine, a spurious election or a retransmission can move the kill to another step.
            let hit = (0..8).any(|_| kill_after(&mut cluster, writer, entries) == expected);
            assert!(hit, "no kill after {entries} entries left {expected} markers");
        }
    }
    assert!(cluster.count("truncating to the applied offset") > 0);
    assert_eq!(History::collect(&mut cluster, writers).check(), Ok(()));
}

/// Kills the leader when one follower has that many entries of a commit. Returns the number of markers in the end.
fn kill_after(cluster: &mut Cluster, writer: &mut Writer, entries: usize) -> usize {
    let leader = cluster.leader();
    writer.send();
    cluster.until_in_sync();
    let [ahead, behind] = others(leader);
    let size = |cluster: &Cluster| cluster.logs(ahead)[..3].concat().len();
    let before = size(cluster);
    *cluster.link(leader, ahead) = Link::CutAfter(entries);
    *cluster.link(leader, behind) = Link::Cut;
    thread::scope(|scope| {
        let commit = scope.spawn(|| {
            writer.end(true);
            writer.until_complete();
        });
        until("the step is reached", || *cluster.link(leader, ahead) == Link::Cut || commit.is_finished());
        cluster.kill(leader);
    });
    cluster.heal();
    cluster.until_in_sync();
    (size(cluster) - before) / MARKER_BYTES
}

#[test]
fn a_minority_acknowledges_nothing() {
    let mut cluster = Cluster::running(&[]);
    let [mut committing, mut sending] = [0, 1].map(|number| Writer::new(&cluster, number));
    committing.send();
    sending.send();
    let leader = cluster.leader();
    others(leader).into_iter().for_each(|node| cluster.kill(node));
    for writer in [&mut committing, &mut sending] {
        writer.producer.client.retry_timeout = Duration::from_secs(1);
    }
    thread::scope(|scope| {
        scope.spawn(|| committing.producer.end(true).unwrap_err());
        sending.producer.send(TOPIC, &[0], b"unacknowledged").unwrap_err();
    });
    until("the leader steps down", || cluster.output(leader).contains("stopped leading"));
    cluster.start(others(leader)[0]);
    for (writer, commit) in [(&mut committing, true), (&mut sending, false)] {
        writer.producer.client = client(&cluster.addresses);
        writer.end(commit);
    }
    assert_eq!(History::collect(&mut cluster, [committing, sending]).check(), Ok(()));
}

#[test]
fn lagging_and_replaced_nodes_catch_up_from_a_snapshot() {
    let mut cluster = Cluster::running(&["--raft-log-bytes=4096"]);
    let mut writers = Vec::new();
    for is_replaced in [false, true] {
        let leader = cluster.leader();
        let node = others(leader)[0];
        cluster.kill(node);
        let installs = |cluster: &Cluster| cluster.output(node).matches("installed a snapshot").count();
        let (before, mut writer) = (installs(&cluster), Writer::new(&cluster, writers.len()));
        writer.run(30);
        until("the Raft log is purged", || {
            let log = fs::read(cluster.dir(leader).join("redrive-raft-log")).unwrap();
            log.iter().rposition(|byte| *byte != 0) < Some(4096)
        });
        cluster.until_brokers(leader, 2);
        if is_replaced {
            fs::remove_dir_all(cluster.dir(node)).unwrap();
        }
        cluster.start(node);
        until("a snapshot is installed", || installs(&cluster) > before);
        cluster.until_in_sync();
        cluster.until_brokers(leader, 3);
        // The node that caught up is now needed for a majority.
        cluster.stop(leader);
        writer.run(2);
        cluster.heal();
        writers.push(writer);
    }
    assert_eq!(writers.iter().map(|writer| writer.producer.producer_id()).collect::<BTreeSet<_>>().len(), 2);
    assert_eq!(History::collect(&mut cluster, writers).check(), Ok(()));
}

#[test]
fn a_slow_follower_gets_snapshots_instead_of_postponing_purges() {
    let mut cluster = Cluster::running(&["--raft-log-bytes=4096"]);
    let workload = Workload::start(&cluster);
    let before = cluster.count("installed a snapshot");
    until("the entries that a follower lacks are purged", || {
        // Leadership can move on a busy machine.
        let leader = cluster.leader();
        *cluster.link(leader, others(leader)[0]) = Link::Slow;
        cluster.count("installed a snapshot") > before
    });
    cluster.reconnect();
    assert_eq!(History::collect(&mut cluster, workload.finish()).check(), Ok(()));
}

/// The round trip is above the heartbeat interval, which is 62 ms here.
#[test]
fn a_slow_network_keeps_its_leader_and_is_reported() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    NODES
        .into_iter()
        .for_each(|from| others(from).into_iter().for_each(|to| *cluster.link(from, to) = Link::Delay(70)));
    // Without writes, only heartbeats keep the lease. A busy machine can cause an election too.
    until("a leader lasts for four election timeouts", || {
        let before = (cluster.leader(), cluster.count(" leading"));
        thread::sleep(Duration::from_secs(2));
        before == (cluster.leader(), cluster.count(" leading"))
    });
    writer.run(1);
    assert!(cluster.count("a round trip to a peer took") > 0);
    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

#[test]
fn topic_changes_and_epochs_survive_a_leader_kill() {
    let mut cluster = Cluster::running(&[]);
    let (mut writer, old) = (Writer::new(&cluster, 0), cluster.leader());
    writer.run(2);
    writer.until_complete();
    let mut socket = Socket::connect(cluster.addresses[old]);
    let epoch = socket.call(&metadata(&[TOPIC]), 12).topics[0].partitions[0].leader_epoch;
    assert_eq!(socket.call(&delete_records(TOPIC, 3), 2).topics[0].partitions[0].low_watermark, 3);
    // A follower forwards these.
    let mut socket = Socket::connect(cluster.addresses[others(old)[0]]);
    client(&[cluster.addresses[others(old)[0]]]).create_topic("temporary", 1, 3, &[]).unwrap();
    assert_eq!(socket.call(&create_partitions(TOPIC, 4), 3).results[0].error_code, 0);
    assert_eq!(socket.call(&delete_topics(&["temporary"]), 5).responses[0].error_code, 0);
    cluster.kill(old);
    writer.run(1);
    cluster.heal();
    let mut socket = Socket::connect(cluster.addresses[cluster.leader()]);
    assert_eq!(socket.call(&list_offsets(-2), 7).topics[0].partitions[0].offset, 3);
    assert_eq!(socket.call(&epoch_end(0, -1, epoch), 4).topics[0].partitions[0].end_offset, 4);
    for node in NODES {
        until("every node has the changes", || {
            cluster
                .metadata(node)
                .is_some_and(|it| it.topics.iter().map(|topic| topic.partitions.len()).eq([2, 4]))
        });
        let own_start = list_offsets(-2).with_replica_id((-2).into());
        let mut socket = Socket::connect(cluster.addresses[node]);
        until("every node tells its own log start", || {
            socket.call(&own_start, 7).topics[0].partitions[0].offset == 3
        });
    }
}

#[test]
fn a_crashed_survivor_keeps_its_committed_writes_without_a_leader() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(3);
    writer.until_complete();
    // Once a node applies a later entry, its own Raft log has had time to write the earlier ones.
    for (address, topic) in cluster.addresses.into_iter().zip(["a", "b", "c"]) {
        client(&[address]).create_topic(topic, 1, 3, &[]).unwrap();
    }
    let logs = cluster.logs(0);
    NODES.into_iter().for_each(|node| cluster.kill(node));
    for node in NODES {
        cluster.start(node);
        cluster.stop(node);
        assert!(cluster.logs(node) == logs, "node {node} lost records");
    }
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep long"]
fn the_java_client_commits_exactly_once_across_a_leader_kill() {
    let kafka = Kafka::for_test();
    let mut cluster = Cluster::running(&[]);
    let arguments = format!(
        "org.apache.kafka.tools.ProducerPerformance --bootstrap-server {} --topic {TOPIC} --transactional-id billing \
         --num-records 600 --throughput 100 --payload-monotonic --transaction-duration-ms 50",
        cluster.addresses.map(|address| address.to_string()).join(",")
    );
    let size = |cluster: &Cluster, node| cluster.logs(node)[..3].concat().len();
    thread::scope(|scope| {
        let java = scope.spawn(|| output(kafka.java(&[]).args(arguments.split(' '))).unwrap());
        until("the first commits", || size(&cluster, 0) > 1000 || java.is_finished());
        let leader = cluster.leader();
        cluster.kill(leader);
        java.join().unwrap();
        assert!(size(&cluster, others(leader)[0]) > size(&cluster, leader), "the kill came too late");
    });
    let mut reader = client(&cluster.addresses);
    let values = PARTITIONS.map(|partition| reader.read_committed(TOPIC, partition).unwrap()).concat();
    let mut numbers: Vec<u32> =
        values.iter().map(|value| String::from_utf8_lossy(value).parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..600));
}

#[test]
fn a_power_loss_is_repaired_from_the_raft_log() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(9);
    NODES.into_iter().for_each(|node| cluster.kill(node));
    for node in NODES {
        // Nothing has synced the partitions, so any part of them may be lost.
        for (name, log) in LOGS.iter().zip(cluster.logs(node)) {
            fs::write(
                cluster.dir(node).join(name).join("00000000000000000000.log"),
                &log[..log.len() * node / 3],
            )
            .unwrap();
        }
    }
    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

#[test]
fn a_node_with_another_initial_directory_is_refused() {
    let mut cluster = Cluster::new(&[]);
    let store = redrive::Store::options()
        .set("transaction.state.log.num.partitions", 2)
        .open(cluster.dir(2))
        .unwrap();
    drop((store.producer("only-here").unwrap(), store));
    let logs = cluster.logs(2);
    cluster.heal();
    assert!(!cluster.wait(2).success());
    assert!(cluster.output(2).contains("nodes {0, 1} belong to another cluster"));
    assert_eq!(cluster.logs(2), logs);
    client(&cluster.addresses).create_topic(TOPIC, 3, 3, &[]).unwrap();

    for garbage in [&[0xff; 4][..], &[0; 4], &[0, 0, 0, 2, 9, 9]] {
        let mut stream = TcpStream::connect(cluster.peer_addresses[0]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).and(stream.write_all(garbage)).unwrap();
        let closed = stream.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert!(matches!(closed, Ok(_) | Err(ErrorKind::ConnectionReset)));
    }
    Writer::new(&cluster, 0).run(1);
}

#[test]
fn a_directory_from_another_cluster_is_refused() {
    let mut clusters = [Cluster::running(&[]), Cluster::running(&[])];
    for cluster in &mut clusters {
        cluster.leader();
        cluster.kill(2);
    }
    let [mut ours, theirs] = clusters;
    fs::remove_dir_all(ours.dir(2)).unwrap();
    fs::rename(theirs.dir(2), ours.dir(2)).unwrap();
    ours.start(2);
    assert!(!ours.wait(2).success());
    assert!(ours.output(2).contains("nodes {0, 1} belong to another cluster"));
}

/// The equivalent of an unclean election, and a real loss for the checker to find.
#[test]
fn losing_a_majority_of_disks_loses_whole_transactions() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(1);
    writer.until_complete();
    cluster.until_in_sync();
    cluster.kill(2);
    writer.run(2);
    for node in others(2) {
        cluster.kill(node);
        fs::remove_dir_all(cluster.dir(node)).unwrap();
    }
    // Two empty nodes would form a majority of their own.
    cluster.start(2);
    cluster.start(0);
    writer.until_complete();
    let lost = ["billing-0 000001", "billing-0 000002"].map(String::from).into();
    assert_eq!(History::collect(&mut cluster, [writer]).check(), Err(Violation::Lost(lost)));
}

#[test]
fn the_checker_finds_planted_bugs() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(5);
    let history = History::collect(&mut cluster, [writer]);
    assert_eq!(history.check(), Ok(()));
    let planted = |plant: &dyn Fn(&mut History)| {
        let mut history = history.clone();
        plant(&mut history);
        history.check().unwrap_err()
    };
    let in_log = |plant: &dyn Fn(&mut Vec<u8>)| {
        planted(&|history| history.logs.iter_mut().for_each(|logs| plant(&mut logs[0])))
    };
    let value = b"billing-0 000004";
    // The last marker follows the last value and its header count.
    let marker =
        history.logs[0][0].windows(value.len()).position(|bytes| bytes == value).unwrap() + value.len() + 1;
    let flip_marker = |log: &mut Vec<u8>| {
        log[marker + 69] ^= 1;
        reseal(&mut log[marker..marker + MARKER_BYTES]);
    };
    assert_eq!(in_log(&flip_marker), Violation::NotExactlyOnce);
    assert_eq!(in_log(&|log| log.extend_from_within(..)), Violation::NotExactlyOnce);
    assert_eq!(in_log(&|log| log.truncate(marker)), Violation::Hanging);
    assert_eq!(planted(&|history| history.states.push("PrepareCommit")), Violation::Hanging);
    assert_eq!(planted(&|history| history.logs[2][1].truncate(1)), Violation::ReplicasDiffer);
    assert_eq!(planted(&|history| history.outcomes.clear()), Violation::UncommittedVisible);
    let with_acknowledgement =
        |value: &str, committed| planted(&|history| _ = history.outcomes.insert(value.into(), committed));
    let aborted = "billing-0 000003";
    assert_eq!(with_acknowledgement("billing-0 000000", false), Violation::UncommittedVisible);
    assert_eq!(with_acknowledgement(aborted, true), Violation::Lost(vec![aborted.into()]));
    assert_eq!(planted(&|history| history.consumed[1].push(aborted.into())), Violation::WrongRead);
}
