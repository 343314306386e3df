//! One script of group requests with written-out results, for the server and for a real broker.

use std::convert::identity;
use std::net::SocketAddr;

use kafka_protocol::messages::*;
use redrive_kafka::Kafka;
use redrive_wire::Client;

use crate::harness::{Socket, TestServer, eventually};
use crate::requests::groups::{Member, SUBSCRIPTION};
use crate::requests::{commit, text};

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
    let mut client = Client::new(&[address]);
    client.create_topic("orders", 2, 1, &[]).unwrap();
    redrive_wire::Producer::init(client, "warm-up", redrive_wire::Protocol::V2).unwrap();
    let mut socket = Socket::connect(address);
    socket.call(&FindCoordinatorRequest::default().with_key(text("any")), 3);
    eventually("the group coordinator", || {
        socket.commit_offset(&Member::new("warm-up").commit(0, 0), 9) == 0
    });
    run(address);
}

/// Runs the parts on their own threads, so that one failure does not hide another.
fn run(address: SocketAddr) {
    std::thread::scope(|scope| {
        for part in [unknown_groups, offsets, rebalances, pending_members, static_members, transactions] {
            scope.spawn(move || part(Socket::connect(address), Socket::connect(address)));
        }
    });
}

fn unknown_groups(mut socket: Socket, _: Socket) {
    let codes = |socket: &mut Socket, member: &Member| {
        [
            socket.call(&member.join(), 9).error_code,
            socket.call(&member.sync(&[]), 5).error_code,
            socket.heartbeat(member),
            socket.call(&member.old_leave(), 2).error_code,
            socket.commit_offset(&member.commit(0, 1), 8),
            socket.commit_offset(&member.commit(0, 1), 9),
            socket.call(&member.describe(), 5).groups[0].error_code,
            socket.call(&member.describe(), 6).groups[0].error_code,
            socket.call(&member.delete(), 2).results[0].error_code,
            socket.call(&member.delete_offset(), 0).error_code,
        ]
    };
    let stranger = Member { id: text("stranger"), generation: 1, ..Member::new("unknown") };
    let nameless = Member { group: text(""), ..stranger.clone() };
    assert_eq!(
        (codes(&mut socket, &stranger), codes(&mut socket, &nameless), socket.leave(&stranger)),
        ([25, 25, 25, 25, 22, 69, 0, 69, 69, 69], [24, 24, 24, 24, 22, 69, 0, 69, 69, 24], [0, 25])
    );
    assert_eq!(
        (socket.group_state(&stranger), socket.committed(&stranger)),
        (("Dead".to_owned(), 0), Ok(-1))
    );

    assert_eq!(socket.call(&stranger.sync(&[]).with_protocol_type(None), 5).error_code, 23);

    let join = || Member::new("invalid").join();
    let invalid = [
        join().with_session_timeout_ms(5999),
        join().with_session_timeout_ms(1_800_001),
        join().with_protocol_type(text("")),
        join().with_protocols(Vec::new()),
    ];
    assert_eq!(invalid.map(|request| socket.call(&request, 9).error_code), [26, 26, 23, 23]);
}

fn offsets(mut socket: Socket, _: Socket) {
    let simple = Member::new("simple");
    let with_metadata = |bytes| {
        let mut request = simple.commit(1, 9);
        let entry = &mut request.topics[0].partitions[0];
        (entry.committed_metadata, entry.committed_leader_epoch) = (Some(text(&"m".repeat(bytes))), 3);
        request
    };
    let requests = [simple.commit(0, 7), simple.commit(2, 7), with_metadata(4096), with_metadata(4097)];
    assert_eq!(requests.map(|request| socket.commit_offset(&request, 9)), [0, 3, 0, 12]);
    let mut all = socket.call(&simple.fetch_all(), 9).groups.remove(0).topics.remove(0).partitions;
    all.sort_by_key(|entry| entry.partition_index);
    let all = all
        .iter()
        .map(|it| (it.committed_offset, it.committed_leader_epoch, it.metadata.as_ref().unwrap().len()));
    assert_eq!(Vec::from_iter(all), [(7, -1, 0), (9, 3, 4096)]);

    let mut listed = |state, kind| {
        let request = ListGroupsRequest::default().with_states_filter(vec![text(state)]);
        let groups = socket.call(&request.with_types_filter(vec![text(kind)]), 5).groups;
        let group = groups.into_iter().find(|group| group.group_id == simple.group)?;
        Some(format!("{} {} ({})", group.group_state, group.group_type, group.protocol_type))
    };
    assert_eq!(listed("EMPTY", "Classic").as_deref(), Some("Empty classic ()"));
    assert_eq!((listed("Stable", "classic"), listed("Empty", "consumer")), (None, None));

    assert_eq!(socket.call(&simple.delete_offset(), 0).topics[0].partitions[0].error_code, 0);
    assert_eq!(socket.committed(&simple), Ok(-1));
    assert_eq!([(); 2].map(|()| socket.call(&simple.delete(), 2).results[0].error_code), [0, 69]);
    assert_eq!(socket.call(&simple.fetch_all(), 9).groups[0].topics, []);
}

/// A member is pending from MEMBER_ID_REQUIRED until its next JoinGroup.
fn pending_members(mut a: Socket, mut b: Socket) {
    for (group, members) in [("pending-joins", 2), ("pending-leaves", 1)] {
        let first = a.form(Member::new(group), identity);
        let mut pending = Member::new(group);
        assert_eq!(pending.joined(&b.call(&pending.join(), 9)), 79);
        // The leader's JoinGroup starts a rebalance.
        a.send(&first.join(), 9);
        eventually("the rebalance", || b.group_state(&first).0 != "Stable");
        assert_eq!(b.group_state(&first), ("PreparingRebalance".to_owned(), 1));
        if members == 2 {
            assert_eq!(pending.joined(&b.call(&pending.join(), 9)), 0);
        } else {
            assert_eq!(b.leave(&pending), [0, 0]);
        }
        let joined = a.receive::<JoinGroupRequest>(9);
        assert_eq!((joined.error_code, joined.generation_id, joined.members.len()), (0, 2, members));
    }
}

fn rebalances(mut a: Socket, mut b: Socket) {
    let mut first = a.form(Member::new("dynamic"), identity);
    let (outsider, mut second) = (Member::new("dynamic"), Member::new("dynamic"));
    // The errors of Heartbeat and OffsetCommit.
    let codes = |socket: &mut Socket, member: &Member| {
        [socket.heartbeat(member), socket.commit_offset(&member.commit(0, 1), 9)]
    };
    let stale = Member { generation: 0, ..first.clone() };
    assert_eq!([&first, &stale, &outsider].map(|member| codes(&mut a, member)), [[0, 0], [22, 22], [25, 25]]);
    assert_eq!((first.generation, a.call(&first.delete(), 2).results[0].error_code), (1, 68));
    assert_eq!(a.call(&first.delete_offset(), 0).topics[0].partitions[0].error_code, 86);
    let mut other_protocol = outsider.join();
    other_protocol.protocols[0].name = text("sticky");
    let inconsistent = [other_protocol, outsider.join().with_protocol_type(text("connect"))];
    assert_eq!(inconsistent.map(|request| b.call(&request, 9).error_code), [23, 23]);

    b.start_join(&mut second, identity);
    a.until_state(&first, "PreparingRebalance", 2);
    assert_eq!((codes(&mut a, &first), a.call(&first.sync(&[]), 5).error_code), ([27, 0], 27));
    let led = a.call(&first.join(), 9);
    assert_eq!((first.joined(&led), b.finish_join(&mut second), second.generation), (0, 0, 2));
    assert_eq!((&led.leader, led.members.len(), &led.members[0].metadata[..]), (&first.id, 2, SUBSCRIPTION));
    assert_eq!(codes(&mut a, &first), [0, 27]);
    assert_eq!(a.call(&first.sync(&[]).with_protocol_name(Some(text("sticky"))), 5).error_code, 23);

    b.send(&second.sync(&[]), 5);
    assert!(b.is_waiting());
    assert_eq!(a.call(&first.sync(&[&first, &second]), 5).assignment, first.id.as_bytes());
    assert_eq!(b.receive::<SyncGroupRequest>(5).assignment, second.id.as_bytes());
    let group = a.call(&first.describe(), 6).groups.remove(0);
    assert_eq!(
        [&*group.group_state, &group.protocol_type, &group.protocol_data],
        ["Stable", "consumer", "range"]
    );
    for member in group.members {
        assert_eq!([&*member.client_id, &member.client_host], ["test", "/127.0.0.1"]);
        assert_eq!(
            [&member.member_metadata[..], &member.member_assignment],
            [SUBSCRIPTION, member.member_id.as_bytes()]
        );
    }
    // An unchanged follower causes no rebalance.
    let repeated = b.call(&second.join(), 9);
    assert_eq!((repeated.generation_id, repeated.members.len(), a.heartbeat(&first)), (2, 0, 0));

    assert_eq!([a.leave(&first), a.leave(&first)], [[0, 0], [0, 25]]);
    assert_eq!((codes(&mut a, &first), b.heartbeat(&second)), ([25, 25], 27));
    let led = b.call(&second.join(), 9);
    assert_eq!((second.joined(&led), second.generation, &led.leader), (0, 3, &second.id));
    assert_eq!(b.call(&second.old_leave(), 2).error_code, 0);
    assert_eq!((a.group_state(&first), codes(&mut a, &outsider)), (("Empty".to_owned(), 0), [25, 0]));
}

fn static_members(mut a: Socket, mut b: Socket) {
    let instance = Member { instance: Some(text("one")), ..Member::new("static") };
    let (old, mut new) = (a.form(instance.clone(), identity), instance.clone());
    let replaced = b.call(&new.join(), 9);
    assert_eq!((new.joined(&replaced), new.generation, replaced.skip_assignment), (0, 1, true));
    assert_eq!((&replaced.leader, replaced.members.len()), (&new.id, 1));
    assert_eq!(b.call(&new.sync(&[]), 5).assignment, old.id.as_bytes());
    let fenced = [
        a.heartbeat(&old),
        a.call(&old.join(), 9).error_code,
        a.call(&old.sync(&[]), 5).error_code,
        a.commit_offset(&old.commit(0, 1), 9),
        a.leave(&old)[1],
    ];
    assert_eq!(fenced, [82; 5]);
    assert_eq!(
        [a.heartbeat(&new), a.heartbeat(&Member { instance: Some(text("two")), ..new.clone() })],
        [0, 25]
    );

    // Before version 9, a replaced leader is told that it follows.
    let replaced = b.call(&instance.join(), 8);
    assert_eq!((replaced.generation_id, &replaced.leader, replaced.members.len()), (1, &new.id, 0));
    assert_eq!([a.leave(&instance), a.leave(&instance)], [[0, 0], [0, 25]]);
    assert_eq!(a.group_state(&old), ("Empty".to_owned(), 0));
}

fn transactions(mut socket: Socket, _: Socket) {
    let member = socket.form(Member::new("transactional"), identity);
    let (anonymous, old) = (Member::new("transactional"), socket.init(4));
    assert_eq!([3, 4].map(|version| socket.commit_in(&member, old, 1, version)), [48, 120]);
    assert_eq!(socket.call(&member.add_offsets(old), 3).error_code, 0);
    let stale = [
        Member { generation: 0, ..member.clone() },
        Member { id: text("stranger"), ..member.clone() },
        Member { group: text("missing"), ..member.clone() },
    ];
    assert_eq!(stale.map(|member| socket.commit_in(&member, old, 1, 4)), [22, 25, 22]);
    assert_eq!(socket.committed(&member), Ok(-1));
    assert_eq!([socket.commit_in(&anonymous, old, 4, 0), socket.commit_in(&member, old, 5, 4)], [0, 0]);
    assert_eq!(socket.committed(&member), Err(88));
    assert_eq!(socket.call(&member.fetch(), 7).topics[0].partitions[0].committed_offset, -1);
    assert_eq!(socket.call(&commit(old), 3).error_code, 0);
    eventually("the commit", || socket.committed(&member) == Ok(5));

    eventually("the next transaction", || socket.commit_in(&member, old, 6, 5) == 0);
    assert_eq!(socket.committed(&member), Err(88));
    eventually("the fencing", || socket.call(&crate::requests::init("billing"), 4).error_code == 0);
    assert_eq!(socket.committed(&member), Ok(5));
    assert_eq!([1, 2].map(|version| socket.call(&member.add_offsets(old), version).error_code), [47, 90]);
    assert_eq!([4, 5].map(|version| socket.commit_in(&member, old, 7, version)), [47, 47]);
}
