//! Session timeouts, rebalance timeouts and the expiry of offsets.

use std::convert::identity;

use kafka_protocol::messages::JoinGroupRequest;

use crate::harness::{TestServer, eventually};
use crate::requests::groups::Member;
use crate::requests::text;

fn short_rebalance(request: JoinGroupRequest) -> JoinGroupRequest {
    request.with_rebalance_timeout_ms(1000)
}

#[test]
fn a_silent_member_is_removed_but_one_that_waits_is_not() {
    let server = TestServer::start(&["--min-session-timeout-ms=1"]);
    let (mut socket, mut waiting) = (server.connect(), Member::new("g"));
    let silent = socket.form(Member::new("g"), |request| request.with_session_timeout_ms(1500));
    socket.start_join(&mut waiting, |request| request.with_session_timeout_ms(700));
    assert_eq!((socket.finish_join(&mut waiting), waiting.generation), (0, 2));
    assert_eq!(socket.heartbeat(&silent), 25);
    socket.until_state(&silent, "Empty", 0);
}

#[test]
fn the_rebalance_timeout_removes_late_members_except_static_ones() {
    let server = TestServer::start(&[]);
    for (instance, members) in [(None, 1), (Some(text("one")), 2)] {
        let (mut socket, mut new) = (server.connect(), Member::new(&members.to_string()));
        socket.form(Member { instance, ..new.clone() }, short_rebalance);
        socket.start_join(&mut new, short_rebalance);
        let joined = socket.receive::<JoinGroupRequest>(9);
        assert_eq!((joined.generation_id, &joined.leader, joined.members.len()), (2, &new.id, members));
    }
}

#[test]
fn a_rebalance_waits_for_a_pending_member_only_until_either_timeout() {
    let server = TestServer::start(&["--min-session-timeout-ms=1"]);
    for (group, session_ms, rebalance_ms) in [("session", 300, 600_000), ("rebalance", 600_000, 300)] {
        let mut socket = server.connect();
        let member = socket.form(Member::new(group), identity);
        let abandoned = Member::new(group).join().with_session_timeout_ms(session_ms);
        assert_eq!(socket.call(&abandoned, 9).error_code, 79);
        let joined = socket.call(&member.join().with_rebalance_timeout_ms(rebalance_ms), 9);
        assert_eq!((joined.error_code, joined.generation_id), (0, 2), "{group}");
    }
}

#[test]
fn an_abandoned_member_id_delays_a_new_group_for_less_than_either_timeout() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    assert_eq!(socket.call(&Member::new("g").join(), 9).error_code, 79);
    assert_eq!(socket.form(Member::new("g"), identity).generation, 1);
}

#[test]
fn a_leader_that_never_syncs_is_removed() {
    let server = TestServer::start(&[]);
    let (mut socket, mut leader) = (server.connect(), Member::new("g"));
    socket.start_join(&mut leader, short_rebalance);
    assert_eq!(socket.finish_join(&mut leader), 0);
    socket.until_state(&leader, "Empty", 0);
}

#[test]
fn offsets_expire_unless_their_topic_is_subscribed_or_they_are_pending() {
    let server = TestServer::start(&["--offsets-retention-ms=200"]);
    let mut socket = server.connect();
    let subscribed = socket.form(Member::new("subscribed"), identity);
    let unsubscribed = socket.form(Member::new("unsubscribed"), |mut request| {
        request.protocols[0].metadata = b"\0\0\0\0\0\x01\0\x05other"[..].into();
        request
    });
    let [simple, pending, retained] = ["simple", "pending", "retained"].map(Member::new);
    let producer = socket.init(5);
    assert_eq!(socket.commit_in(&pending, producer, 8, 5), 0);
    assert_eq!(socket.commit_offset(&retained.commit(0, 7).with_retention_time_ms(600_000), 4), 0);
    for member in [&subscribed, &pending, &unsubscribed, &simple] {
        assert_eq!(socket.commit_offset(&member.commit(0, 7), 9), 0);
    }
    socket.until_state(&simple, "Dead", 0);
    let offsets =
        [&simple, &unsubscribed, &subscribed, &pending, &retained].map(|member| socket.committed(member));
    assert_eq!(offsets, [Ok(-1), Ok(-1), Ok(7), Err(88), Ok(7)]);

    assert_eq!(socket.leave(&subscribed), [0, 0]);
    eventually("the expiry", || socket.committed(&subscribed) == Ok(-1));
    assert_eq!(socket.group_state(&subscribed).0, "Dead");
}
