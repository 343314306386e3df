//! Faults of processes, links and disks, and what must hold after each.
//!
//! Most tests end with [`History::check`]. A small `--raft-log-bytes` makes the leader purge the entries of its Raft
//! log early, so that a node that lacks them needs a snapshot.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::Signal;
use redrive_kafka::{Kafka, output};
use redrive_tests::scale::{scaled, setting};

use super::checker::History;
use super::cluster::{
    Cluster, LOGS, MARKER_BYTES, NODES, PARTITIONS, REPLICAS, SEGMENT, TOPIC, client, others, until,
};
use super::proxy::Link;
use super::workload::{Decision, Workload, Writer};
use crate::outcome::HasOutcome;
use crate::requests::{
    EARLIEST, NO_LEADER_EPOCH, create_partitions, delete_records, delete_topics, epoch_end, list_offsets,
    metadata,
};

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillLeader,
    PauseLeader,
    IsolateLeader,
    /// The leader receives requests, but its own are lost.
    MuteLeader,
    /// Kills all nodes, and restarts only the followers.
    KillAll,
    StopLeader,
    KillFollower,
}

impl Fault {
    fn inject(self, cluster: &mut Cluster, leader: usize) {
        match self {
            Self::KillLeader => cluster.kill(leader),
            Self::PauseLeader => cluster.signal(leader, Signal::SIGSTOP),
            Self::IsolateLeader => cluster.isolate(leader),
            Self::MuteLeader => cluster.mute(leader),
            Self::StopLeader => cluster.stop(leader),
            Self::KillFollower => cluster.kill(others(leader)[0]),
            Self::KillAll => {
                cluster.kill_all();
                for follower in others(leader) {
                    cluster.start(follower);
                }
            }
        }
    }
}

#[test]
fn transactions_survive_kills_pauses_and_partitions() {
    use Fault::*;

    let seed = setting("REDRIVE_FIRST_SEED").unwrap_or(1);
    let rounds = setting("REDRIVE_FAILOVERS").unwrap_or(scaled(1, 36)) as usize;
    let mut cluster = Cluster::running(&["--raft-log-bytes=32768"]);
    let workload = Workload::start(&cluster);

    for round in 0..rounds {
        // Each round has three fixed faults and one that rotates, in random order and at random times.
        let random = |fault: &Fault| {
            let mut hasher = DefaultHasher::new();
            (seed, round, *fault as u8).hash(&mut hasher);
            hasher.finish()
        };
        let rotating = [KillAll, StopLeader, MuteLeader, KillFollower][round % 4];
        let mut faults = [KillLeader, PauseLeader, IsolateLeader, rotating];
        faults.sort_by_key(random);

        for fault in faults {
            let leader = cluster.leader();
            thread::sleep(Duration::from_micros(random(&fault) % 50_000));
            println!("round {round}: {fault:?}, leader {leader}");
            fault.inject(&mut cluster, leader);
            workload.until_progress();
            cluster.heal();
        }
    }

    let history = History::collect(&mut cluster, workload.finish());
    let transactions = history.acknowledgements.len();
    let elections = cluster.times_logged("started leading");
    let snapshots = cluster.times_logged("installed a snapshot");
    println!("{transactions} transactions, {elections} elections, {snapshots} snapshots");
    assert_eq!(history.check(), Ok(()));

    // Each fixed fault causes an election. Four writers end two transactions during each of the four faults.
    assert!(elections >= 3 * rounds);
    assert!(transactions >= 4 * 2 * 4 * rounds);
}

/// With one batch per entry, a commit takes five entries: PrepareCommit, three markers and CompleteCommit.
#[test]
fn a_commit_is_redriven_after_a_kill_at_each_step() {
    let mut cluster = Cluster::running(&["--raft-entry-bytes=1"]);
    let mut writers = [0, 1].map(|number| Writer::new(&cluster, number));

    for round in 0..scaled(1, 4) {
        // The new leader writes all three markers, in addition to those that were replicated. After CompleteCommit,
        // it writes none.
        for (entries, markers) in [(0, 3), (1, 3), (2, 4), (3, 5), (4, 6), (5, 3)] {
            let writer = &mut writers[(round + entries) % 2];
            // On a busy machine, a spurious election or a retransmission can move the kill to another step.
            let hit = (0..8).any(|_| kill_after(&mut cluster, writer, entries) == markers);
            assert!(hit, "no kill after {entries} entries left {markers} markers");
        }
    }

    assert!(cluster.times_logged("truncating to the applied offset") > 0);
    assert_eq!(History::collect(&mut cluster, writers).check(), Ok(()));
}

/// Kills the leader when one follower has that many entries of a commit. Returns the number of markers that the
/// transaction has once it is complete.
fn kill_after(cluster: &mut Cluster, writer: &mut Writer, entries: usize) -> usize {
    let leader = cluster.leader();
    writer.send();
    cluster.until_in_sync();

    // Only `ahead` gets entries of the commit. Its link cuts itself at the first entry beyond that number.
    let [ahead, behind] = others(leader);
    let bytes_before = cluster.topic_bytes(ahead);
    *cluster.link(leader, ahead) = Link::CutAfter(entries);
    *cluster.link(leader, behind) = Link::Cut;
    thread::scope(|scope| {
        let commit = scope.spawn(|| {
            writer.end(Decision::Commit);
            writer.until_complete();
        });
        until("the step is reached", || *cluster.link(leader, ahead) == Link::Cut || commit.is_finished());
        cluster.kill(leader);
    });

    cluster.heal();
    cluster.until_in_sync();
    (cluster.topic_bytes(ahead) - bytes_before) / MARKER_BYTES
}

#[test]
fn a_minority_acknowledges_nothing() {
    let mut cluster = Cluster::running(&[]);
    let mut committing = Writer::new(&cluster, 0);
    let mut sending = Writer::new(&cluster, 1);
    committing.send();
    sending.send();

    // Without its followers, the leader acknowledges neither a commit nor a record.
    let leader = cluster.leader();
    for node in others(leader) {
        cluster.kill(node);
    }
    for writer in [&mut committing, &mut sending] {
        writer.producer.client.retry_timeout = Duration::from_secs(1);
    }
    thread::scope(|scope| {
        scope.spawn(|| committing.producer.end(true).unwrap_err());
        sending.producer.send(TOPIC, &[0], b"unacknowledged").unwrap_err();
    });
    until("the leader steps down", || cluster.output(leader).contains("stopped leading"));

    // With a majority again, both transactions can end.
    cluster.start(others(leader)[0]);
    for (writer, decision) in [(&mut committing, Decision::Commit), (&mut sending, Decision::Abort)] {
        writer.producer.client = client(&cluster.addresses);
        writer.end(decision);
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
        let before = installs(&cluster);

        // The leader purges entries that the dead node lacks. The Raft log's file is padded with zeros.
        let mut writer = Writer::new(&cluster, writers.len());
        writer.run(30);
        until("the Raft log is purged", || {
            let log = fs::read(cluster.dir(leader).join("redrive-raft-log")).unwrap();
            let last_written_byte = log.iter().rposition(|byte| *byte != 0);
            last_written_byte < Some(4096)
        });

        cluster.until_brokers(leader, 2);
        if is_replaced {
            fs::remove_dir_all(cluster.dir(node)).unwrap();
        }
        cluster.start(node);
        until("a snapshot is installed", || installs(&cluster) > before);
        cluster.until_in_sync();
        cluster.until_brokers(leader, 3);
        cluster.until_voter(node);

        // The node that caught up is now needed for a majority.
        cluster.stop(leader);
        writer.run(2);
        cluster.heal();
        writers.push(writer);
    }

    // The change of leader between the two writers has not handed out a producer id twice.
    let producer_ids = BTreeSet::from_iter(writers.iter().map(|writer| writer.producer.producer_id()));
    assert_eq!(producer_ids.len(), 2);
    assert_eq!(History::collect(&mut cluster, writers).check(), Ok(()));
}

#[test]
fn a_slow_follower_gets_snapshots_instead_of_postponing_purges() {
    let mut cluster = Cluster::running(&["--raft-log-bytes=4096"]);
    let workload = Workload::start(&cluster);

    let before = cluster.times_logged("installed a snapshot");
    until("the entries that a follower lacks are purged", || {
        // Leadership can move on a busy machine.
        let leader = cluster.leader();
        *cluster.link(leader, others(leader)[0]) = Link::Slow;
        cluster.times_logged("installed a snapshot") > before
    });

    cluster.reconnect();
    assert_eq!(History::collect(&mut cluster, workload.finish()).check(), Ok(()));
}

/// The round trip is above the heartbeat interval, which is 62 ms here.
#[test]
fn a_slow_network_keeps_its_leader_and_is_reported() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    for from in NODES {
        for to in others(from) {
            *cluster.link(from, to) = Link::DelayMs(70);
        }
    }

    // Without writes, only heartbeats keep the lease. A busy machine can cause an election too.
    until("a leader lasts for four election timeouts", || {
        let leader = cluster.leader();
        // This matches both "started leading" and "stopped leading".
        let changes = cluster.times_logged(" leading");
        thread::sleep(Duration::from_secs(2));
        cluster.leader() == leader && cluster.times_logged(" leading") == changes
    });

    writer.run(1);
    assert!(cluster.times_logged("a round trip to a peer took") > 0);
    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

#[test]
fn topic_changes_and_epochs_survive_a_leader_kill() {
    const LOG_START: i64 = 3;
    /// The replica id with which a follower answers ListOffsets too.
    const DEBUGGING_REPLICA: i32 = -2;

    // Two records and their markers take the offsets 0 to 3.
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    let old_leader = cluster.leader();
    writer.run(2);
    writer.until_complete();

    let mut socket = cluster.connect(old_leader);
    let old_epoch = socket.ask(&metadata(&[TOPIC])).topics[0].partitions[0].leader_epoch;
    let deleted = socket.ask(&delete_records(TOPIC, LOG_START));
    assert_eq!(deleted.topics[0].partitions[0].low_watermark, LOG_START);

    // A follower forwards changes of topics to the leader.
    let [follower, _] = others(old_leader);
    let mut socket = cluster.connect(follower);
    client(&[cluster.addresses[follower]]).create_topic("temporary", 1, REPLICAS, &[]).unwrap();
    assert_eq!(socket.ask(&create_partitions(TOPIC, 4)).outcome(), Ok(()));
    assert_eq!(socket.ask(&delete_topics(&["temporary"])).outcome(), Ok(()));

    cluster.kill(old_leader);
    writer.run(1);
    cluster.heal();

    // The new leader knows the log start, and that the old epoch ended after those four offsets.
    let mut socket = cluster.connect(cluster.leader());
    assert_eq!(socket.offset_for(EARLIEST), LOG_START);
    let ended = socket.ask(&epoch_end(0, NO_LEADER_EPOCH, old_epoch));
    assert_eq!(ended.topics[0].partitions[0].end_offset, 4);

    for node in NODES {
        // Only the transaction log, with two partitions, and the grown topic remain.
        until("every node has the changes", || {
            let Some(metadata) = cluster.metadata(node) else { return false };
            metadata.topics.iter().map(|topic| topic.partitions.len()).eq([2, 4])
        });

        let own_start = list_offsets(EARLIEST).with_replica_id(DEBUGGING_REPLICA.into());
        let mut socket = cluster.connect(node);
        until("every node tells its own log start", || {
            socket.ask(&own_start).topics[0].partitions[0].offset == LOG_START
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
        client(&[address]).create_topic(topic, 1, REPLICAS, &[]).unwrap();
    }
    let logs = cluster.logs(0);

    // Each node then runs alone, so no leader can give it anything back.
    cluster.kill_all();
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

    thread::scope(|scope| {
        let java = scope.spawn(|| output(kafka.java(&[]).args(arguments.split(' '))).unwrap());
        until("the first commits", || cluster.topic_bytes(0) > 1000 || java.is_finished());
        let leader = cluster.leader();
        cluster.kill(leader);
        java.join().unwrap();
        assert!(
            cluster.topic_bytes(others(leader)[0]) > cluster.topic_bytes(leader),
            "the kill came too late"
        );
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
    cluster.kill_all();

    for node in NODES {
        // Nothing has synced the partitions, so any part of them may be lost. The nodes keep none, a third and two
        // thirds of each log.
        for (name, log) in LOGS.iter().zip(cluster.logs(node)) {
            let kept_bytes = log.len() * node / 3;
            fs::write(cluster.dir(node).join(name).join(SEGMENT), &log[..kept_bytes]).unwrap();
        }
    }

    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

#[test]
fn a_store_opens_the_directory_of_a_node_with_peers_only_to_read() {
    let mut cluster = Cluster::running(&[]);
    cluster.stop(0);

    let refusal = redrive::Store::options().adopt().open(cluster.dir(0)).unwrap_err().to_string();

    assert!(refusal.contains("may have peers"), "{refusal}");
    assert!(redrive::Store::options().replicated().open(cluster.dir(0)).is_err());
    redrive::Store::options().read_only().open(cluster.dir(0)).unwrap();
}

#[test]
fn a_node_with_another_initial_directory_is_refused() {
    // Only node 2 starts with data.
    let mut cluster = Cluster::new(&[]);
    let store = redrive::Store::options()
        .set("transaction.state.log.num.partitions", 2)
        .open(cluster.dir(2))
        .unwrap();
    drop(store.producer("only-here").unwrap());
    drop(store);
    let logs = cluster.logs(2);

    // It exits with its logs unchanged, and the cluster starts once its directory is emptied.
    cluster.heal();
    assert!(!cluster.wait(2).success());
    assert!(cluster.output(2).contains("nodes {0, 1} belong to another cluster"));
    assert_eq!(cluster.logs(2), logs);
    fs::remove_dir_all(cluster.dir(2)).unwrap();
    cluster.start(2);
    client(&cluster.addresses).create_topic(TOPIC, 3, REPLICAS, &[]).unwrap();

    // A node also survives a peer that sends a huge, an empty or a meaningless frame.
    for garbage in [&[0xff; 4][..], &[0; 4], &[0, 0, 0, 2, 9, 9]] {
        let mut stream = TcpStream::connect(cluster.peer_addresses[0]).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(garbage).unwrap();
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
