//! A rolling upgrade from the previous release, whose executable `REDRIVE_OLD_SERVER` names.

use std::ffi::OsString;

use super::checker::History;
use super::cluster::{Cluster, NODES, REPLICAS, TOPIC, client, others, until};
use super::proxy::Link;
use super::workload::Workload;
use crate::programs::SERVER;

fn old_server() -> OsString {
    std::env::var_os("REDRIVE_OLD_SERVER").expect("REDRIVE_OLD_SERVER names the last release's server")
}

#[test]
#[ignore = "needs the last release's server; run by .ci/deep upgrade"]
fn old_and_new_nodes_replicate_to_each_other_during_a_rolling_upgrade() {
    let old = old_server();
    let new = OsString::from(SERVER);
    let mut cluster = Cluster::new(&["--raft-log-bytes=8192"]);
    cluster.commands = NODES.map(|_| vec![old.clone()]);
    cluster.heal();
    client(&cluster.addresses).create_topic(TOPIC, 3, REPLICAS, &[]).unwrap();
    let workload = Workload::start(&cluster);

    // A replaced node joins old peers.
    cluster.lose_disk(0);
    cluster.commands[0] = vec![new.clone()];
    cluster.start(0);
    cluster.until_voter(0);

    // Node 0 is restarted, rolled back and upgraded again. After a kill, the next program gets the files of a crash.
    let stop: fn(&mut Cluster, usize) = Cluster::stop;
    let kill: fn(&mut Cluster, usize) = Cluster::kill;
    let steps = [(0, stop, &new), (0, kill, &old), (0, stop, &new), (1, kill, &new), (2, stop, &new)];
    for (node, take_down, program) in steps {
        take_down(&mut cluster, node);
        workload.until_progress();
        cluster.commands[node] = vec![program.clone()];
        cluster.start(node);

        // Nodes 0 and 2 run different releases until the last step, apart from the rollback.
        for (leader, follower) in [(0, 2), (2, 0)] {
            cluster.elect(leader);
            catch_up_from_a_snapshot(&mut cluster, &workload, follower);

            // The follower is now needed for a majority.
            cluster.kill(1);
            workload.until_progress();
            until("the follower answers clients", || cluster.metadata(follower).is_some());
            cluster.start(1);
        }
    }

    assert_eq!(History::collect(&mut cluster, workload.finish()).check(), Ok(()));
}

#[test]
#[ignore = "needs the last release's server; run by .ci/deep upgrade"]
fn leadership_is_transferred_from_an_old_node_to_a_new_one_and_the_reverse() {
    let old = old_server();
    let new = OsString::from(SERVER);
    for (from, to) in [(&old, &new), (&new, &old), (&new, &new)] {
        transfer_leadership(from, to);
    }
}

/// Only the successor runs the program `to`, so it needs the vote of a node that runs `from`.
fn transfer_leadership(from: &OsString, to: &OsString) {
    let mut cluster = Cluster::new(&[]);
    cluster.commands = NODES.map(|_| vec![from.clone()]);
    cluster.heal();
    client(&cluster.addresses).create_topic(TOPIC, 3, REPLICAS, &[]).unwrap();
    let workload = Workload::start(&cluster);

    let leader = cluster.leader();
    let [successor, voter] = others(leader);
    cluster.commands[successor] = vec![to.clone()];

    // The followers' leases and timers now outlast the test, so only a transfer can elect one of them.
    for node in [successor, voter] {
        cluster.kill(node);
        cluster.start_with_timeout(node, 600_000);
        until("the follower answers clients", || cluster.metadata(node).is_some());
    }

    // The voter falls behind, and learns of the transfer only from the request for its vote.
    *cluster.link(leader, voter) = Link::Cut;
    workload.until_progress();

    let elections = |cluster: &Cluster| cluster.output(successor).matches("started leading").count();
    let before = elections(&cluster);
    cluster.stop(leader);
    until(&format!("{from:?} has handed over to {to:?}"), || elections(&cluster) > before);
    workload.until_progress();

    // The check needs the usual timeouts.
    cluster.kill(successor);
    cluster.kill(voter);
    cluster.heal();
    assert_eq!(History::collect(&mut cluster, workload.finish()).check(), Ok(()));
}

/// Keeps a node down until the leader has purged the entries that it lacks, and starts it again.
fn catch_up_from_a_snapshot(cluster: &mut Cluster, workload: &Workload, node: usize) {
    let installs = |cluster: &Cluster| cluster.output(node).matches("installed a snapshot").count();
    cluster.kill(node);
    let before = installs(cluster);

    // Each call adds several kilobytes to the Raft log.
    for _ in 0..8 {
        workload.until_progress();
    }

    cluster.start(node);
    until("a snapshot is installed", || installs(cluster) > before);
}
