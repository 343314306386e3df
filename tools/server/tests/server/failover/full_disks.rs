//! Followers whose disks are smaller than the leader's.

use super::cluster::{Cluster, REPLICAS, TOPIC, client, until};
use super::proxy::Link;
use crate::harness::require_kcat;
use crate::outcome::HasOutcome;
use crate::programs::produce_mib;
use crate::requests::delete_topics;
use crate::volume::Volume;

#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn a_leader_refuses_records_before_the_followers_that_it_needs_are_full() {
    require_kcat();
    let mut cluster = Cluster::new(&[]);

    // Node 0 leads, and the other two have 16 MiB each.
    let mut volumes = Vec::new();
    for node in [1, 2] {
        let volume = Volume::tmpfs(&cluster.dir(node), 16);
        cluster.commands[node] = volume.server();
        volumes.push(volume);
    }
    cluster.heal();
    cluster.elect(0);

    client(&cluster.addresses).create_topic(TOPIC, 1, REPLICAS, &[]).unwrap();

    // Node 2 lags, so it reports more free space than node 1, and more than it will have once it has caught up.
    *cluster.link(0, 2) = Link::DelayMs(200);
    let printed = produce_mib(&cluster.addresses, TOPIC, 20).unwrap_err();
    assert!(printed.contains("Disk error"), "{printed}");
    cluster.reconnect();

    assert_eq!(cluster.connect(cluster.leader()).ask(&delete_topics(&[TOPIC])).outcome(), Ok(()));
    until("there is space again", || produce_mib(&cluster.addresses, "later", 1).is_ok());

    // This also checks that no node has exited.
    cluster.heal();
}
