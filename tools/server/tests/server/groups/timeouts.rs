//! Session timeouts, rebalance timeouts and the expiry of offsets.

use kafka_protocol::ResponseError::{MemberIdRequired, UnknownMemberId, UnstableOffsetCommit};
use kafka_protocol::messages::JoinGroupRequest;

use crate::harness::{TestServer, eventually};
use crate::outcome::HasOutcome;
use crate::requests::groups::Member;
use crate::requests::{NO_OFFSET, text};
use crate::versions::OFFSET_COMMIT_OWN_RETENTION;

/// The start of the consumer protocol's metadata for a subscription to the topic `other`.
const OTHER_SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x05other";

fn short_rebalance(request: JoinGroupRequest) -> JoinGroupRequest {
    request.with_rebalance_timeout_ms(1000)
}

#[test]
fn a_silent_member_is_removed_but_one_that_waits_is_not() {
    let server = TestServer::start(&["--min-session-timeout-ms=1"]);
    let mut socket = server.connect();
    let mut waiting = Member::new("g");
    let silent = socket.form_group_with(Member::new("g"), |request| request.with_session_timeout_ms(1500));

    // The new member waits for the rebalance longer than its own session lasts.
    socket.start_join(&mut waiting, |request| request.with_session_timeout_ms(700));
    assert_eq!(socket.finish_join(&mut waiting), Ok(()));
    assert_eq!(waiting.generation, 2);
    assert_eq!(socket.heartbeat(&silent), Err(UnknownMemberId));

    // Once the new member has its answer, its session expires too.
    socket.until_state(&silent, "Empty", 0);
}

#[test]
fn the_rebalance_timeout_removes_late_members_except_static_ones() {
    let server = TestServer::start(&[]);
    for (instance, members) in [(None, 1), (Some(text("one")), 2)] {
        let mut socket = server.connect();
        let mut new = Member::new(&members.to_string());
        socket.form_group_with(Member { instance, ..new.clone() }, short_rebalance);

        // The first member never rejoins.
        socket.start_join(&mut new, short_rebalance);
        let joined = socket.receive::<JoinGroupRequest>();
        assert_eq!(joined.generation_id, 2);
        assert_eq!(joined.leader, new.id);
        assert_eq!(joined.members.len(), members);
    }
}

#[test]
fn a_rebalance_waits_for_a_pending_member_only_until_either_timeout() {
    let server = TestServer::start(&["--min-session-timeout-ms=1"]);
    for (group, session_ms, rebalance_ms) in [("session", 300, 600_000), ("rebalance", 600_000, 300)] {
        let mut socket = server.connect();
        let member = socket.form_group(Member::new(group));
        let abandoned = Member::new(group).join().with_session_timeout_ms(session_ms);
        assert_eq!(socket.ask(&abandoned).outcome(), Err(MemberIdRequired));

        let joined = socket.ask(&member.join().with_rebalance_timeout_ms(rebalance_ms));
        assert_eq!(joined.outcome(), Ok(()), "{group}");
        assert_eq!(joined.generation_id, 2, "{group}");
    }
}

#[test]
fn an_abandoned_member_id_delays_a_new_group_for_less_than_either_timeout() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    assert_eq!(socket.ask(&Member::new("g").join()).outcome(), Err(MemberIdRequired));

    // Both timeouts are longer than the socket waits for a response.
    assert_eq!(socket.form_group(Member::new("g")).generation, 1);
}

#[test]
fn a_leader_that_never_syncs_is_removed() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let mut leader = Member::new("g");

    socket.start_join(&mut leader, short_rebalance);
    assert_eq!(socket.finish_join(&mut leader), Ok(()));
    socket.until_state(&leader, "Empty", 0);
}

#[test]
fn offsets_expire_unless_their_topic_is_subscribed_or_they_are_pending() {
    let server = TestServer::start(&["--offsets-retention-ms=200"]);
    let mut socket = server.connect();
    let subscribed = socket.form_group(Member::new("subscribed"));
    let unsubscribed = socket.form_group_with(Member::new("unsubscribed"), |mut request| {
        request.protocols[0].metadata = OTHER_SUBSCRIPTION.into();
        request
    });
    let simple = Member::new("simple");
    let transactional = Member::new("pending");
    let retained = Member::new("retained");

    // Every group commits offset 7. One also has an open transaction, and one asks for a long retention.
    let producer = socket.init_producer();
    assert_eq!(socket.commit_offset_in(producer, &transactional, 8), Ok(()));
    let long_retention = retained.commit(0, 7).with_retention_time_ms(600_000);
    assert_eq!(socket.call(&long_retention, OFFSET_COMMIT_OWN_RETENTION).outcome(), Ok(()));
    for member in [&subscribed, &transactional, &unsubscribed, &simple] {
        assert_eq!(socket.commit_offset(member, 7), Ok(()));
    }

    // The simple consumer has committed last, so all offsets are old enough once its group has expired.
    socket.until_state(&simple, "Dead", 0);
    assert_eq!(socket.stable_offset(&simple), Ok(NO_OFFSET));
    assert_eq!(socket.stable_offset(&unsubscribed), Ok(NO_OFFSET));
    assert_eq!(socket.stable_offset(&subscribed), Ok(7));
    assert_eq!(socket.stable_offset(&transactional), Err(UnstableOffsetCommit));
    assert_eq!(socket.stable_offset(&retained), Ok(7));

    assert_eq!(socket.leave(&subscribed), Ok(()));
    eventually("the expiry", || socket.stable_offset(&subscribed) == Ok(NO_OFFSET));
    assert_eq!(socket.group_status(&subscribed).state, "Dead");
}
