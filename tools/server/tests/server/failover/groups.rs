//! Members, generations and offsets across a change of leader.

use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use kafka_protocol::ResponseError::{
    FencedInstanceId, IllegalGeneration, NotCoordinator, UnknownMemberId, UnstableOffsetCommit,
};
use kafka_protocol::messages::{DeleteTopicsRequest, JoinGroupRequest};
use redrive_wire::Connection;

use super::cluster::{Cluster, REPLICAS, TOPIC, client, others, until};
use crate::harness::{Socket, TIMEOUT};
use crate::outcome::HasOutcome;
use crate::requests::groups::Member;
use crate::requests::{NO_OFFSET, commit, text};

#[test]
fn a_new_leader_keeps_members_and_pending_offsets_and_fences_stale_members() {
    const PLAIN_OFFSET: i64 = 3;
    const TRANSACTIONAL_OFFSET: i64 = 5;
    const REFUSED_OFFSET: i64 = 9;

    on_cluster(StepDowns(0), |cluster| {
        let leader = cluster.leader();
        let mut socket = cluster.connect(leader);

        // Generation 1 has one member. It will be removed for not rejoining, as after a long pause.
        let short_rebalance = |request: JoinGroupRequest| request.with_rebalance_timeout_ms(1000);
        let removed = socket.form_group_with(Member::new("g"), short_rebalance);

        // Generation 2 has a static member. It restarts, and so replaces itself without a rebalance.
        let mut current = Member { instance: Some(text("one")), ..Member::new("g") };
        let replaced = socket.form_group_with(current.clone(), short_rebalance);
        assert_eq!(socket.join(&mut current), Ok(()));
        assert_eq!(current.generation, 2);

        // One offset is committed, and a later one waits in an open transaction.
        let producer = socket.init_producer();
        assert_eq!(socket.commit_offset(&current, PLAIN_OFFSET), Ok(()));
        assert_eq!(socket.commit_offset_in(producer, &current, TRANSACTIONAL_OFFSET), Ok(()));

        let [follower, _] = others(leader);
        assert_eq!(cluster.connect(follower).heartbeat(&current), Err(NotCoordinator));

        cluster.kill(leader);
        cluster.start(leader);
        let mut socket = connect_to_coordinator(cluster, &current);

        // The new leader refuses each kind of stale member.
        let outdated = Member { generation: 1, ..current.clone() };
        assert_eq!(socket.commit_offset_in(producer, &removed, REFUSED_OFFSET), Err(UnknownMemberId));
        assert_eq!(socket.commit_offset_in(producer, &replaced, REFUSED_OFFSET), Err(FencedInstanceId));
        assert_eq!(socket.commit_offset_in(producer, &outdated, REFUSED_OFFSET), Err(IllegalGeneration));

        // It knows the current member, the open transaction, and the assignment that the member has inherited.
        assert_eq!(socket.heartbeat(&current), Ok(()));
        assert_eq!(socket.stable_offset(&current), Err(UnstableOffsetCommit));
        assert_eq!(socket.ask(&current.sync(&[])).assignment, replaced.id.as_bytes());

        assert_eq!(socket.ask(&commit(producer)).outcome(), Ok(()));
        until("the offset is committed", || socket.stable_offset(&current) == Ok(TRANSACTIONAL_OFFSET));

        // The offset also survives a crash of all nodes.
        cluster.kill_all();
        cluster.heal();
        let mut socket = connect_to_coordinator(cluster, &current);
        assert_eq!(socket.stable_offset(&current), Ok(TRANSACTIONAL_OFFSET));
    });
}

#[test]
fn an_assignment_that_is_not_replicated_is_never_handed_out() {
    on_cluster(StepDowns(1), |cluster| {
        let leader = cluster.leader();
        let mut socket = cluster.connect(leader);
        let stored = socket.form_group(Member::new("g"));

        // The member begins generation 2, whose assignment the leader cannot replicate.
        let mut rejoined = stored.clone();
        assert_eq!(socket.join(&mut rejoined), Ok(()));
        assert_eq!(rejoined.generation, 2);
        cluster.mute(leader);
        assert_eq!(socket.ask(&rejoined.sync(&[&rejoined])).outcome(), Err(NotCoordinator));

        // The next leader continues generation 1.
        cluster.isolate(leader);
        let mut socket = connect_to_coordinator(cluster, &rejoined);
        assert_eq!(socket.heartbeat(&rejoined), Err(IllegalGeneration));
        assert_eq!(socket.heartbeat(&stored), Ok(()));
    });
}

#[test]
fn a_recreated_topic_has_no_offsets_whichever_node_deleted_it() {
    on_cluster(StepDowns(0), |cluster| {
        let leader = cluster.leader();
        let [follower, _] = others(leader);
        let member = Member::new("g");
        let mut socket = cluster.connect(leader);

        for deleting_node in [follower, leader] {
            assert_eq!(socket.commit_offset(&member, 3), Ok(()));
            assert_eq!(socket.stable_offset(&member), Ok(3));

            let delete = DeleteTopicsRequest::default().with_topic_names(vec![text(TOPIC)]);
            assert_eq!(cluster.connect(deleting_node).ask(&delete).outcome(), Ok(()));
            client(&[cluster.addresses[leader]]).create_topic(TOPIC, 1, REPLICAS, &[]).unwrap();

            assert_eq!(socket.stable_offset(&member), Ok(NO_OFFSET));
            assert_eq!(socket.ask(&member.fetch_all()).groups[0].topics, []);
        }
    });
}

/// The number of leaders that a scenario forces to step down. A killed leader does not count.
struct StepDowns(usize);

/// Runs a scenario on a new cluster. A busy machine can cause a spurious election, so a scenario that fails after
/// more step-downs than it has planned starts again.
fn on_cluster(StepDowns(planned): StepDowns, scenario: impl Fn(&mut Cluster)) {
    const ATTEMPTS: usize = 5;

    for attempt in 1..=ATTEMPTS {
        let mut cluster = Cluster::running(&[]);
        let expected = cluster.times_logged("stopped leading") + planned;
        let Err(panic) = catch_unwind(AssertUnwindSafe(|| scenario(&mut cluster))) else { return };

        // A leader refuses requests before it logs that it has stepped down.
        std::thread::sleep(Duration::from_secs(1));
        let had_spurious_election = cluster.times_logged("stopped leading") > expected;
        if attempt == ATTEMPTS || !had_spurious_election {
            resume_unwind(panic);
        }
    }
}

/// Waits until a node coordinates the member's group, and connects to it.
fn connect_to_coordinator(cluster: &Cluster, member: &Member) -> Socket {
    let is_coordinator = |address: &SocketAddr| {
        let Ok(mut connection) = Connection::connect(address, TIMEOUT) else { return false };
        connection.call(&member.describe()).is_ok_and(|response| response.outcome().is_ok())
    };

    let mut coordinator = None;
    until("a node coordinates the group", || {
        coordinator = cluster.addresses.into_iter().find(is_coordinator);
        coordinator.is_some()
    });
    Socket::connect(coordinator.unwrap())
}
