//! A rolling upgrade from the previous release, whose executable `REDRIVE_OLD_SERVER` names.

use std::ffi::OsString;

use super::checker::History;
use super::cluster::{Cluster, NODES, TOPIC, client, until};
use super::workload::Workload;
use crate::harness::skip;
use crate::programs::SERVER;

#[test]
fn old_and_new_nodes_replicate_to_each_other_during_a_rolling_upgrade() {
    let Some(old) = std::env::var_os("REDRIVE_OLD_SERVER") else {
        return skip("upgrade", "run `.ci/deep upgrade`");
    };
    let new = OsString::from(SERVER);
    let mut cluster = Cluster::new(&["--raft-log-bytes=8192"]);
    cluster.commands = NODES.map(|_| vec![old.clone()]);
    cluster.heal();
    client(&cluster.addresses).create_topic(TOPIC, 3, 3, &[]).unwrap();
    let workload = Workload::start(&cluster);
    // Node 0 is upgraded, rolled back and upgraded again. Every other step converts the files of a crash.
    for (step, (node, program)) in
        [(0, &new), (0, &old), (0, &new), (1, &new), (2, &new)].into_iter().enumerate()
    {
        if step % 2 == 0 {
            cluster.stop(node)
        } else {
            cluster.kill(node)
        }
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
