//! Nodes that start with an empty directory.
//!
//! In each test, two nodes acknowledge records that the third, `stale`, misses. Then `lost` loses its directory, so that
//! only `keeper` has those records.

use std::fs;

use redrive_tests::files::copy_tree;

use super::checker::{History, Violation};
use super::cluster::{Cluster, NODES, REPLICAS, SHORT_HOLD, TOPIC, client, others, until};
use super::proxy::Link;
use super::workload::Writer;

#[test]
fn an_empty_node_elects_no_stale_one_in_any_order_of_restarts() {
    let mut cluster = Cluster::running(SHORT_HOLD);
    let mut writer = Writer::new(&cluster, 0);

    // The node that loses its disk is the leader in every other round.
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (round, order) in orders.into_iter().enumerate() {
        let leader = cluster.leader();
        let [follower, stale] = others(leader);
        let (keeper, lost) = if round % 2 == 0 { (leader, follower) } else { (follower, leader) };
        cluster.kill(stale);
        writer.run(1);
        cluster.kill(keeper);
        cluster.lose_disk(lost);

        let [first, second, third] = order.map(|role| [keeper, lost, stale][role]);
        cluster.start(first);
        cluster.until_listening(first);
        if third == keeper {
            start_without_a_leader(&mut cluster, second);
        } else {
            cluster.start(second);
            cluster.until_listening(second);
        }
        cluster.start(third);
        cluster.until_voter(lost);
    }

    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

#[test]
fn a_node_that_restarts_while_it_catches_up_does_not_vote() {
    /// A request to a follower holds two such records.
    const RECORD_BYTES: usize = 600_000;
    const RECORDS: usize = 6;

    let mut cluster = Cluster::running(SHORT_HOLD);
    let mut writer = Writer::new(&cluster, 0);
    let stale = others(cluster.leader())[0];
    cluster.kill(stale);
    for _ in 0..RECORDS {
        writer.producer.send(TOPIC, &[0], &[b'x'; RECORD_BYTES]).unwrap();
    }
    writer.producer.end(true).unwrap();
    let (keeper, lost) = leader_and_follower_without(&cluster, stale);
    cluster.lose_disk(lost);

    // The leader's requests pass one by one, until the empty node has the first records.
    cluster.mute(keeper);
    cluster.start(stale);
    cluster.start(lost);
    let raft_log = cluster.dir(lost).join("redrive-raft-log");
    until("the node has caught up in part", || {
        let mut link = cluster.link(keeper, lost);
        if *link != Link::Cut {
            return false;
        }
        let has_records = fs::metadata(&raft_log).is_ok_and(|file| file.len() > RECORD_BYTES as u64);
        if !has_records {
            *link = Link::CutAfter(1);
        }
        has_records
    });

    cluster.kill(lost);
    start_without_a_leader(&mut cluster, lost);
    cluster.heal();
    cluster.until_voter(lost);

    // The replaced node is now needed for a majority.
    cluster.kill(keeper);
    until("the records are served", || {
        client(&cluster.addresses).read_committed(TOPIC, 0).unwrap().len() == RECORDS
    });
}

#[test]
fn an_empty_node_does_not_follow_a_deposed_leader() {
    let mut cluster = Cluster::running(SHORT_HOLD);
    let mut writer = Writer::new(&cluster, 0);
    let stale = cluster.leader();
    cluster.isolate(stale);
    writer.run(1);
    let (keeper, lost) = leader_and_follower_without(&cluster, stale);
    cluster.lose_disk(lost);

    // At first, the empty node reaches only the deposed leader.
    cluster.reconnect_all_but(keeper);
    start_without_a_leader(&mut cluster, lost);

    // It then learns the later term, and refuses that leader with it.
    let terms = |cluster: &Cluster| cluster.output(stale).matches("election started").count();
    let before = terms(&cluster);
    *cluster.link(lost, keeper) = Link::Open;
    until("the deposed leader learns of the later term", || terms(&cluster) > before);

    assert_eq!(History::collect(&mut cluster, [writer]).check(), Ok(()));
}

/// If two nodes could start a cluster, one of them could do so again after losing its disk, with the third.
#[test]
fn a_new_cluster_starts_once_all_nodes_run() {
    let mut cluster = Cluster::new(SHORT_HOLD);
    cluster.start(0);
    start_without_a_leader(&mut cluster, 1);

    cluster.start(2);
    client(&cluster.addresses).create_topic(TOPIC, 3, REPLICAS, &[]).unwrap();
    assert!(NODES.iter().all(|node| !cluster.is_joining(*node)));
}

/// The new cluster is the equivalent of an unclean election, and has a real loss for the checker to find.
#[test]
fn after_losing_a_majority_of_disks_only_the_operator_starts_a_new_cluster() {
    let mut cluster = Cluster::running(SHORT_HOLD);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(1);
    writer.until_complete();
    cluster.until_in_sync();

    // Node 2 misses two transactions, and the nodes that have them lose their disks.
    cluster.stop(2);
    writer.run(2);
    cluster.lose_disk(0);
    cluster.lose_disk(1);
    cluster.start(2);
    cluster.start(0);
    start_without_a_leader(&mut cluster, 1);

    for node in NODES {
        cluster.stop(node);
    }
    for name in ["log", "state", "commit"] {
        fs::remove_file(cluster.dir(2).join(format!("redrive-raft-{name}"))).unwrap();
    }
    for node in others(2) {
        fs::remove_dir_all(cluster.dir(node)).unwrap();
        copy_tree(&cluster.dir(2), &cluster.dir(node)).unwrap();
    }

    let lost = ["billing-0 000001", "billing-0 000002"].map(String::from).into();
    assert_eq!(History::collect(&mut cluster, [writer]).check(), Err(Violation::Lost(lost)));
}

/// Starts a node, and requires that no node starts to lead before this one has given up waiting for a leader.
fn start_without_a_leader(cluster: &mut Cluster, node: usize) {
    let leaders = |cluster: &Cluster| cluster.times_logged("started leading");
    let refusals = |cluster: &Cluster| cluster.output(node).matches("refusing clients").count();
    let leaders_before = leaders(cluster);
    let refusals_before = refusals(cluster);

    cluster.start(node);
    until("the node gives up", || refusals(cluster) > refusals_before || leaders(cluster) > leaders_before);
    assert_eq!(leaders(cluster), leaders_before, "a node has started to lead");
}

fn leader_and_follower_without(cluster: &Cluster, absent: usize) -> (usize, usize) {
    let [one, other] = others(absent);
    let leader = client(&[cluster.addresses[one]]).find_coordinator("any").unwrap();
    if leader == cluster.addresses[one] { (one, other) } else { (other, one) }
}
