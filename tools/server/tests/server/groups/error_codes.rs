//! One script of group requests with written-out results, for the server and for a real broker.

use std::convert::identity;
use std::net::SocketAddr;

use kafka_protocol::ResponseError::*;
use kafka_protocol::messages::*;
use redrive_kafka::Kafka;
use redrive_wire::Client;

use super::support::GroupStatus;
use crate::harness::{Socket, TestServer, eventually};
use crate::outcome::{HasOutcome, outcome_of};
use crate::requests::groups::{Member, SUBSCRIPTION};
use crate::requests::{NO_LEADER_EPOCH, NO_OFFSET, commit, init, text};
use crate::versions::*;

#[test]
fn the_server_answers_as_written() {
    let server = TestServer::start(&[]);
    run(server.address);
}

#[test]
#[ignore = "is slow and needs Java; run by .ci/deep long"]
fn a_real_broker_answers_as_written() {
    let kafka = Kafka::for_test();
    let dir = tempfile::tempdir().unwrap();
    let settings = ["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=1"];
    let broker = kafka.start(dir.path(), &settings).unwrap();
    let address = broker.address().parse().unwrap();

    // Kafka creates each coordinator's topic on first use, so the script has to wait for both.
    let mut client = Client::new(&[address]);
    client.create_topic("orders", 2, 1, &[]).unwrap();
    redrive_wire::Producer::init(client, "warm-up", redrive_wire::Protocol::V2).unwrap();
    let mut socket = Socket::connect(address);
    socket.ask(&FindCoordinatorRequest::default().with_key(text("any")));
    eventually("the group coordinator", || socket.commit_offset(&Member::new("warm-up"), 0).is_ok());

    run(address);
}

/// Runs the parts on their own threads, so that one failure does not hide another.
fn run(address: SocketAddr) {
    std::thread::scope(|scope| {
        for part in [unknown_groups, offsets, rebalances, pending_members, static_members, transactions] {
            scope.spawn(move || part(address));
        }
    });
}

fn unknown_groups(address: SocketAddr) {
    let mut socket = Socket::connect(address);
    let stranger = Member { id: text("stranger"), generation: 1, ..Member::new("unknown") };
    let nameless = Member { group: text(""), ..stranger.clone() };

    // Only the requests about membership, and OffsetDelete, tell an empty group id from an unknown one.
    for (member, membership, offset_deletion) in [
        (&stranger, Err(UnknownMemberId), Err(GroupIdNotFound)),
        (&nameless, Err(InvalidGroupId), Err(InvalidGroupId)),
    ] {
        assert_eq!(socket.ask(&member.join()).outcome(), membership);
        assert_eq!(socket.ask(&member.sync(&[])).outcome(), membership);
        assert_eq!(socket.heartbeat(member), membership);
        assert_eq!(socket.call(&member.old_leave(), LEAVE_GROUP_WITHOUT_MEMBER_LIST).outcome(), membership);

        let commit = member.commit(0, 1);
        assert_eq!(socket.call(&commit, OFFSET_COMMIT_WITHOUT_NOT_FOUND).outcome(), Err(IllegalGeneration));
        assert_eq!(socket.call(&commit, OFFSET_COMMIT_WITH_NOT_FOUND).outcome(), Err(GroupIdNotFound));

        let describe = member.describe();
        assert_eq!(socket.ask(&describe).outcome(), Ok(()));
        assert_eq!(socket.call(&describe, DESCRIBE_GROUPS_WITH_NOT_FOUND).outcome(), Err(GroupIdNotFound));

        assert_eq!(socket.ask(&member.delete()).outcome(), Err(GroupIdNotFound));
        assert_eq!(outcome_of(socket.ask(&member.delete_offset()).error_code), offset_deletion);
    }
    assert_eq!(socket.leave(&stranger), Err(UnknownMemberId));

    // None of those requests has created the group.
    assert_eq!(socket.group_status(&stranger), GroupStatus::new("Dead", 0));
    assert_eq!(socket.stable_offset(&stranger), Ok(NO_OFFSET));

    let without_protocol_type = stranger.sync(&[]).with_protocol_type(None);
    assert_eq!(socket.ask(&without_protocol_type).outcome(), Err(InconsistentGroupProtocol));

    let join = || Member::new("invalid").join();
    for (case, request, expected) in [
        ("a session below 6 seconds", join().with_session_timeout_ms(5999), Err(InvalidSessionTimeout)),
        ("a session above 30 minutes", join().with_session_timeout_ms(1_800_001), Err(InvalidSessionTimeout)),
        ("no protocol type", join().with_protocol_type(text("")), Err(InconsistentGroupProtocol)),
        ("no protocol", join().with_protocols(Vec::new()), Err(InconsistentGroupProtocol)),
    ] {
        assert_eq!(socket.ask(&request).outcome(), expected, "{case}");
    }
}

fn offsets(address: SocketAddr) {
    const METADATA_MAX_BYTES: usize = 4096;

    let mut socket = Socket::connect(address);
    let simple = Member::new("simple");
    let with_metadata = |bytes| {
        let mut request = simple.commit(1, 9);
        let entry = &mut request.topics[0].partitions[0];
        entry.committed_metadata = Some(text(&"m".repeat(bytes)));
        entry.committed_leader_epoch = 3;
        request
    };

    // Partition 0 gets a bare offset, and partition 1 one with metadata. Partition 2 does not exist.
    assert_eq!(socket.ask(&simple.commit(0, 7)).outcome(), Ok(()));
    assert_eq!(socket.ask(&simple.commit(2, 7)).outcome(), Err(UnknownTopicOrPartition));
    assert_eq!(socket.ask(&with_metadata(METADATA_MAX_BYTES)).outcome(), Ok(()));
    assert_eq!(socket.ask(&with_metadata(METADATA_MAX_BYTES + 1)).outcome(), Err(OffsetMetadataTooLarge));

    let mut fetched = socket.ask(&simple.fetch_all()).groups.remove(0).topics.remove(0).partitions;
    fetched.sort_by_key(|entry| entry.partition_index);
    assert_eq!(fetched.len(), 2);
    assert_eq!(fetched[0].committed_offset, 7);
    assert_eq!(fetched[0].committed_leader_epoch, NO_LEADER_EPOCH);
    assert_eq!(fetched[0].metadata.as_deref(), Some(""));
    assert_eq!(fetched[1].committed_offset, 9);
    assert_eq!(fetched[1].committed_leader_epoch, 3);
    assert_eq!(fetched[1].metadata.as_ref().unwrap().len(), METADATA_MAX_BYTES);

    // ListGroups needs both filters to match, in upper or lower case.
    let mut listed = |state, kind| {
        let request = ListGroupsRequest::default().with_states_filter(vec![text(state)]);
        let groups = socket.ask(&request.with_types_filter(vec![text(kind)])).groups;
        let group = groups.into_iter().find(|group| group.group_id == simple.group)?;
        Some(format!("{} {} ({})", group.group_state, group.group_type, group.protocol_type))
    };
    assert_eq!(listed("EMPTY", "Classic").as_deref(), Some("Empty classic ()"));
    assert_eq!(listed("Stable", "classic"), None);
    assert_eq!(listed("Empty", "consumer"), None);

    assert_eq!(socket.ask(&simple.delete_offset()).outcome(), Ok(()));
    assert_eq!(socket.stable_offset(&simple), Ok(NO_OFFSET));

    // Deleting the group deletes its other offset.
    assert_eq!(socket.ask(&simple.delete()).outcome(), Ok(()));
    assert_eq!(socket.ask(&simple.delete()).outcome(), Err(GroupIdNotFound));
    assert_eq!(socket.ask(&simple.fetch_all()).groups[0].topics, []);
}

/// A rebalance waits until a pending member has joined or left.
fn pending_members(address: SocketAddr) {
    let mut leader_socket = Socket::connect(address);
    let mut socket = Socket::connect(address);

    for (group, joins) in [("pending-joins", true), ("pending-leaves", false)] {
        let leader = leader_socket.form_group(Member::new(group));
        let mut pending = Member::new(group);
        assert_eq!(socket.join(&mut pending), Err(MemberIdRequired));

        // The leader's JoinGroup starts a rebalance.
        leader_socket.send(&leader.join());
        eventually("the rebalance", || socket.group_status(&leader).state != "Stable");
        assert_eq!(socket.group_status(&leader), GroupStatus::new("PreparingRebalance", 1));

        if joins {
            assert_eq!(socket.join(&mut pending), Ok(()));
        } else {
            assert_eq!(socket.leave(&pending), Ok(()));
        }

        let joined = leader_socket.receive::<JoinGroupRequest>();
        assert_eq!(joined.outcome(), Ok(()));
        assert_eq!(joined.generation_id, 2);
        assert_eq!(joined.members.len(), if joins { 2 } else { 1 });
    }
}

/// Follows a group through all of its states, while a second member joins and then both leave.
fn rebalances(address: SocketAddr) {
    let mut socket = Socket::connect(address);
    let mut second_socket = Socket::connect(address);
    let outsider = Member::new("dynamic");

    // Stable: only a member of the current generation is served.
    let mut first = socket.form_group(Member::new("dynamic"));
    assert_eq!(first.generation, 1);
    let stale = Member { generation: 0, ..first.clone() };
    for (member, expected) in
        [(&first, Ok(())), (&stale, Err(IllegalGeneration)), (&outsider, Err(UnknownMemberId))]
    {
        assert_eq!(socket.heartbeat(member), expected);
        assert_eq!(socket.commit_offset(member, 1), expected);
    }
    assert_eq!(socket.ask(&first.delete()).outcome(), Err(NonEmptyGroup));
    assert_eq!(socket.ask(&first.delete_offset()).outcome(), Err(GroupSubscribedToTopic));

    // A new member must share the group's protocol.
    let mut other_protocol = outsider.join();
    other_protocol.protocols[0].name = text("sticky");
    let other_type = outsider.join().with_protocol_type(text("connect"));
    assert_eq!(second_socket.ask(&other_protocol).outcome(), Err(InconsistentGroupProtocol));
    assert_eq!(second_socket.ask(&other_type).outcome(), Err(InconsistentGroupProtocol));

    // PreparingRebalance: the first member is told to rejoin, but can still commit.
    let mut second = Member::new("dynamic");
    second_socket.start_join(&mut second, identity);
    socket.until_state(&first, "PreparingRebalance", 2);
    assert_eq!(socket.heartbeat(&first), Err(RebalanceInProgress));
    assert_eq!(socket.commit_offset(&first, 1), Ok(()));
    assert_eq!(socket.ask(&first.sync(&[])).outcome(), Err(RebalanceInProgress));

    // The first member rejoins. As the leader, it learns all subscriptions.
    let joined = socket.ask(&first.join());
    assert_eq!(first.update(&joined), Ok(()));
    assert_eq!(joined.leader, first.id);
    assert_eq!(joined.members.len(), 2);
    assert_eq!(joined.members[0].metadata, SUBSCRIPTION);
    assert_eq!(second_socket.finish_join(&mut second), Ok(()));
    assert_eq!(second.generation, 2);

    // CompletingRebalance: heartbeats succeed, but commits do not.
    assert_eq!(socket.heartbeat(&first), Ok(()));
    assert_eq!(socket.commit_offset(&first, 1), Err(RebalanceInProgress));
    let other_protocol = first.sync(&[]).with_protocol_name(Some(text("sticky")));
    assert_eq!(socket.ask(&other_protocol).outcome(), Err(InconsistentGroupProtocol));

    // The follower waits for the leader's assignment.
    second_socket.send(&second.sync(&[]));
    assert!(second_socket.is_waiting());
    assert_eq!(socket.ask(&first.sync(&[&first, &second])).assignment, first.id.as_bytes());
    assert_eq!(second_socket.receive::<SyncGroupRequest>().assignment, second.id.as_bytes());
    assert_described_as_stable(&mut socket, &first);

    // An unchanged follower causes no rebalance.
    let repeated = second_socket.ask(&second.join());
    assert_eq!(repeated.generation_id, 2);
    assert_eq!(repeated.members, []);
    assert_eq!(socket.heartbeat(&first), Ok(()));

    // The leader leaves, and is unknown from then on.
    assert_eq!(socket.leave(&first), Ok(()));
    assert_eq!(socket.leave(&first), Err(UnknownMemberId));
    assert_eq!(socket.heartbeat(&first), Err(UnknownMemberId));
    assert_eq!(socket.commit_offset(&first, 1), Err(UnknownMemberId));

    // The second member takes over.
    assert_eq!(second_socket.heartbeat(&second), Err(RebalanceInProgress));
    let joined = second_socket.ask(&second.join());
    assert_eq!(second.update(&joined), Ok(()));
    assert_eq!(second.generation, 3);
    assert_eq!(joined.leader, second.id);

    // Empty: a simple consumer can commit.
    assert_eq!(second_socket.call(&second.old_leave(), LEAVE_GROUP_WITHOUT_MEMBER_LIST).outcome(), Ok(()));
    assert_eq!(socket.group_status(&first), GroupStatus::new("Empty", 0));
    assert_eq!(socket.heartbeat(&outsider), Err(UnknownMemberId));
    assert_eq!(socket.commit_offset(&outsider, 1), Ok(()));
}

fn assert_described_as_stable(socket: &mut Socket, leader: &Member) {
    let group = socket.call(&leader.describe(), DESCRIBE_GROUPS_WITH_NOT_FOUND).groups.remove(0);
    assert_eq!(group.group_state.as_str(), "Stable");
    assert_eq!(group.protocol_type.as_str(), "consumer");
    assert_eq!(group.protocol_data.as_str(), "range");

    for member in group.members {
        assert_eq!(member.client_id.as_str(), "test");
        assert_eq!(member.client_host.as_str(), "/127.0.0.1");
        assert_eq!(member.member_metadata, SUBSCRIPTION);
        assert_eq!(member.member_assignment, member.member_id.as_bytes());
    }
}

fn static_members(address: SocketAddr) {
    let mut socket = Socket::connect(address);
    let mut new_socket = Socket::connect(address);
    let instance = Member { instance: Some(text("one")), ..Member::new("static") };
    let old = socket.form_group(instance.clone());

    // The instance restarts. It keeps its generation, leadership and assignment under a new member id.
    let mut new = instance.clone();
    let joined = new_socket.ask(&new.join());
    assert_eq!(new.update(&joined), Ok(()));
    assert_eq!(new.generation, 1);
    assert!(joined.skip_assignment);
    assert_eq!(joined.leader, new.id);
    assert_eq!(joined.members.len(), 1);
    assert_eq!(new_socket.ask(&new.sync(&[])).assignment, old.id.as_bytes());

    // The old member id is fenced.
    assert_eq!(socket.heartbeat(&old), Err(FencedInstanceId));
    assert_eq!(socket.ask(&old.join()).outcome(), Err(FencedInstanceId));
    assert_eq!(socket.ask(&old.sync(&[])).outcome(), Err(FencedInstanceId));
    assert_eq!(socket.commit_offset(&old, 1), Err(FencedInstanceId));
    assert_eq!(socket.leave(&old), Err(FencedInstanceId));

    // The new member id is valid only with its own instance id.
    let other_instance = Member { instance: Some(text("two")), ..new.clone() };
    assert_eq!(socket.heartbeat(&new), Ok(()));
    assert_eq!(socket.heartbeat(&other_instance), Err(UnknownMemberId));

    // An older client cannot be told to skip the assignment, so it is told that its predecessor leads.
    let joined = new_socket.call(&instance.join(), JOIN_GROUP_WITHOUT_SKIP_ASSIGNMENT);
    assert_eq!(joined.generation_id, 1);
    assert_eq!(joined.leader, new.id);
    assert_eq!(joined.members, []);

    // The instance id alone is enough to remove the member.
    assert_eq!(socket.leave(&instance), Ok(()));
    assert_eq!(socket.leave(&instance), Err(UnknownMemberId));
    assert_eq!(socket.group_status(&old), GroupStatus::new("Empty", 0));
}

fn transactions(address: SocketAddr) {
    let mut socket = Socket::connect(address);
    let member = socket.form_group(Member::new("transactional"));
    let producer = socket.init_producer_at(INIT_PRODUCER_ID_WITH_FENCED);

    // These versions need AddOffsetsToTxn first.
    let early = member.commit_in(producer, 1);
    assert_eq!(socket.call(&early, TXN_OFFSET_COMMIT_WITHOUT_ABORTABLE).outcome(), Err(InvalidTxnState));
    assert_eq!(socket.call(&early, TXN_OFFSET_COMMIT_WITH_ABORTABLE).outcome(), Err(TransactionAbortable));
    assert_eq!(socket.ask(&member.add_offsets(producer)).outcome(), Ok(()));

    // A stale member leaves no offset in the transaction.
    for (stale, expected) in [
        (Member { generation: 0, ..member.clone() }, Err(IllegalGeneration)),
        (Member { id: text("stranger"), ..member.clone() }, Err(UnknownMemberId)),
        (Member { group: text("missing"), ..member.clone() }, Err(IllegalGeneration)),
    ] {
        let response = socket.call(&stale.commit_in(producer, 1), TXN_OFFSET_COMMIT_WITH_ABORTABLE);
        assert_eq!(response.outcome(), expected, "{stale:?}");
    }
    assert_eq!(socket.stable_offset(&member), Ok(NO_OFFSET));

    // The oldest version cannot name a member, and is accepted without one.
    let anonymous = Member::new("transactional").commit_in(producer, 4);
    let named = member.commit_in(producer, 5);
    assert_eq!(socket.call(&anonymous, TXN_OFFSET_COMMIT_OLDEST).outcome(), Ok(()));
    assert_eq!(socket.call(&named, TXN_OFFSET_COMMIT_WITH_ABORTABLE).outcome(), Ok(()));

    // The later offset becomes visible only with the commit.
    assert_eq!(socket.stable_offset(&member), Err(UnstableOffsetCommit));
    let fetched = socket.call(&member.fetch(), OFFSET_FETCH_WITHOUT_GROUP_LIST);
    assert_eq!(fetched.topics[0].partitions[0].committed_offset, NO_OFFSET);
    assert_eq!(socket.call(&commit(producer), END_TXN_WITHOUT_ABORTABLE).outcome(), Ok(()));
    eventually("the commit", || socket.stable_offset(&member) == Ok(5));

    // A new producer aborts the next transaction, and with it the next offset.
    eventually("the next transaction", || socket.commit_offset_in(producer, &member, 6).is_ok());
    assert_eq!(socket.stable_offset(&member), Err(UnstableOffsetCommit));
    eventually("the fencing", || {
        socket.call(&init("billing"), INIT_PRODUCER_ID_WITH_FENCED).outcome().is_ok()
    });
    assert_eq!(socket.stable_offset(&member), Ok(5));

    // The old producer is fenced.
    let add = member.add_offsets(producer);
    assert_eq!(socket.call(&add, ADD_OFFSETS_WITHOUT_FENCED).outcome(), Err(InvalidProducerEpoch));
    assert_eq!(socket.call(&add, ADD_OFFSETS_WITH_FENCED).outcome(), Err(ProducerFenced));
    let late = member.commit_in(producer, 7);
    assert_eq!(socket.call(&late, TXN_OFFSET_COMMIT_WITH_ABORTABLE).outcome(), Err(InvalidProducerEpoch));
    assert_eq!(socket.call(&late, TXN_OFFSET_COMMIT_WITH_IMPLICIT_ADD).outcome(), Err(InvalidProducerEpoch));
}
