//! Members, generations and offsets across a change of leader.

use std::convert::identity;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use kafka_protocol::messages::{DeleteTopicsRequest, JoinGroupRequest};

use super::cluster::{Cluster, NODES, TOPIC, client, others, until};
use super::proxy::Link;
use crate::harness::Socket;
use crate::requests::groups::Member;
use crate::requests::{commit, text};

#[test]
fn a_new_leader_keeps_members_and_pending_offsets_and_fences_stale_members() {
    on_cluster(0, |cluster| {
        let leader = cluster.leader();
        let mut socket = Socket::connect(cluster.addresses[leader]);
        // This member is removed for not rejoining, as after a long pause.
        let short_rebalance = |request: JoinGroupRequest| request.with_rebalance_timeout_ms(1000);
        let zombie = socket.form(Member::new("g"), short_rebalance);
        let instance = Member { instance: Some(text("one")), ..Member::new("g") };
        let (replaced, mut current) = (socket.form(instance.clone(), short_rebalance), instance);
        assert_eq!((current.joined(&socket.call(&current.join(), 9)), current.generation), (0, 2));
        let producer = socket.init(5);
        assert_eq!(socket.commit_offset(&current.commit(0, 3), 9), 0);
        assert_eq!(socket.commit_in(&current, producer, 5, 5), 0);
        assert_eq!(Socket::connect(cluster.addresses[others(leader)[0]]).heartbeat(&current), 16);

        cluster.kill(leader);
        cluster.start(leader);
        let mut socket = Socket::connect(serving(cluster, &current));
        let outdated = Member { generation: 1, ..current.clone() };
        assert_eq!(
            [&zombie, &replaced, &outdated].map(|member| socket.commit_in(member, producer, 9, 5)),
            [25, 82, 22]
        );
        assert_eq!((socket.heartbeat(&current), socket.committed(&current)), (0, Err(88)));
        assert_eq!(socket.call(&current.sync(&[]), 5).assignment, replaced.id.as_bytes());
        assert_eq!(socket.call(&commit(producer), 5).error_code, 0);
        until("the offset is committed", || socket.committed(&current) == Ok(5));

        NODES.into_iter().for_each(|node| cluster.kill(node));
        cluster.heal();
        assert_eq!(Socket::connect(serving(cluster, &current)).committed(&current), Ok(5));
    });
}

#[test]
fn an_assignment_that_is_not_replicated_is_never_handed_out() {
    on_cluster(1, |cluster| {
        let leader = cluster.leader();
        let mut socket = Socket::connect(cluster.addresses[leader]);
        let mut member = socket.form(Member::new("g"), identity);
        let stored = member.clone();
        assert_eq!((member.joined(&socket.call(&member.join(), 9)), member.generation), (0, 2));
        others(leader).into_iter().for_each(|to| *cluster.link(leader, to) = Link::Cut);
        assert_eq!(socket.call(&member.sync(&[&member]), 5).error_code, 16);
        cluster.isolate(leader);
        let mut socket = Socket::connect(serving(cluster, &member));
        assert_eq!([socket.heartbeat(&member), socket.heartbeat(&stored)], [22, 0]);
    });
}

#[test]
fn a_recreated_topic_has_no_offsets_whichever_node_deleted_it() {
    on_cluster(0, |cluster| {
        let (leader, member) = (cluster.leader(), Member::new("g"));
        let mut socket = Socket::connect(cluster.addresses[leader]);
        for node in [others(leader)[0], leader] {
            assert_eq!(
                (socket.commit_offset(&member.commit(0, 3), 9), socket.committed(&member)),
                (0, Ok(3))
            );
            let delete = DeleteTopicsRequest::default().with_topic_names(vec![text(TOPIC)]);
            assert_eq!(Socket::connect(cluster.addresses[node]).call(&delete, 5).responses[0].error_code, 0);
            client(&[cluster.addresses[leader]]).create_topic(TOPIC, 1, 3, &[]).unwrap();
            assert_eq!(socket.committed(&member), Ok(-1));
            assert_eq!(socket.call(&member.fetch_all(), 9).groups[0].topics, []);
        }
    });
}

/// Runs a scenario in which that many leaders step down. On a busy machine, a spurious election makes it start again.
fn on_cluster(step_downs: usize, scenario: impl Fn(&mut Cluster)) {
    for attempt in 1.. {
        let mut cluster = Cluster::running(&[]);
        let expected = cluster.count("stopped leading") + step_downs;
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| scenario(&mut cluster))) else { return };
        // A leader refuses requests before it logs.
        std::thread::sleep(Duration::from_secs(1));
        if attempt == 5 || cluster.count("stopped leading") <= expected {
            resume_unwind(panic);
        }
    }
}

/// Waits until a node coordinates the group.
fn serving(cluster: &Cluster, member: &Member) -> std::net::SocketAddr {
    let mut found = None;
    until("a node coordinates the group", || {
        found = cluster.addresses.into_iter().find(|address| {
            let connection = redrive_wire::Connection::connect(address, crate::harness::TIMEOUT);
            connection
                .and_then(|mut it| it.call(&member.describe()))
                .is_ok_and(|it| it.groups[0].error_code == 0)
        });
        found.is_some()
    });
    found.unwrap()
}
