//! The limits for groups, members and offsets.

use std::convert::identity;

use kafka_protocol::ResponseError::*;
use kafka_protocol::messages::JoinGroupRequest;
use redrive::Store;

use super::support::GroupStatus;
use crate::harness::{TestServer, eventually};
use crate::outcome::HasOutcome;
use crate::requests::groups::{Member, NO_GENERATION};
use crate::requests::{NO_OFFSET, metadata, text};
use crate::versions::METADATA_WITHOUT_TOPIC_IDS;

fn with_metadata(mut request: JoinGroupRequest, bytes: usize) -> JoinGroupRequest {
    request.protocols[0].metadata = vec![0; bytes].into();
    request
}

#[test]
fn new_groups_and_members_above_the_limits_are_refused_until_there_is_space() {
    let server = TestServer::start(&["--max-groups=2", "--max-group-members=1"]);
    let mut socket = server.connect();
    let member = socket.form_group(Member::new("g"));
    let simple = Member::new("simple");
    let third = Member::new("third");

    // A commit creates the second group, but no third.
    assert_eq!(socket.commit_offset(&simple, 1), Ok(()));
    assert_eq!(socket.commit_offset(&third, 1), Err(PolicyViolation));
    assert_eq!(socket.commit_offset(&member, 1), Ok(()));

    // Only the existing member can join.
    assert_eq!(socket.ask(&third.join()).outcome(), Err(PolicyViolation));
    assert_eq!(socket.ask(&Member::new("g").join()).outcome(), Err(GroupMaxSizeReached));
    assert_eq!(socket.ask(&member.join()).outcome(), Ok(()));

    assert_eq!(socket.ask(&simple.delete()).outcome(), Ok(()));
    socket.form_group(third);
}

#[test]
fn oversized_names_and_metadata_are_refused() {
    let server = TestServer::start(&[]);
    let longest = "x".repeat(1024);
    let too_long = "x".repeat(1025);
    let join = || Member::new("g").join();
    let protocol = join().protocols.remove(0);

    for (case, request, expected) in [
        ("a long group id", Member::new(&too_long).join(), Err(InvalidGroupId)),
        ("a long instance id", join().with_group_instance_id(Some(text(&too_long))), Err(InvalidRequest)),
        ("too many protocols", join().with_protocols(vec![protocol; 33]), Err(InvalidRequest)),
        ("large metadata", with_metadata(join(), 1 << 20), Err(MessageTooLarge)),
        ("the longest valid group id", Member::new(&longest).join(), Err(MemberIdRequired)),
    ] {
        assert_eq!(server.connect().ask(&request).outcome(), expected, "{case}");
    }
    assert_eq!(server.connect().commit_offset(&Member::new(&too_long), 1), Err(InvalidGroupId));
}

#[test]
fn an_assignment_above_one_record_fails_and_starts_a_rebalance() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let mut member = Member::new("g");
    socket.start_join(&mut member, identity);
    assert_eq!(socket.finish_join(&mut member), Ok(()));

    let mut sync = member.sync(&[&member]);
    sync.assignments[0].assignment = vec![0; 2 << 20].into();
    assert_eq!(socket.ask(&sync).outcome(), Err(UnknownServerError));
    assert_eq!(socket.heartbeat(&member), Err(RebalanceInProgress));
}

#[test]
fn at_the_memory_limit_only_existing_members_and_offsets_are_served() {
    let server = TestServer::start(&["--max-group-bytes=4000"]);
    let mut socket = server.connect();

    // The memory is enough for one large member.
    let large = |request| with_metadata(request, 2000);
    let member = socket.form_group_with(Member::new("first"), large);
    let second = large(Member::new("second").join());
    assert_eq!(socket.ask(&second).outcome(), Err(PolicyViolation));
    assert_eq!(socket.ask(&large(member.join())).outcome(), Ok(()));

    assert_eq!(socket.leave(&member), Ok(()));
    eventually("the memory", || socket.ask(&second).outcome() == Err(MemberIdRequired));

    // One large offset fills the memory, and can still be replaced.
    let mut commit = member.commit(0, 1).with_generation_id_or_member_epoch(NO_GENERATION);
    commit.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4000)));
    assert_eq!(socket.ask(&commit).outcome(), Ok(()));
    assert_eq!(socket.commit_offset(&Member::new("other"), 1), Err(PolicyViolation));
    assert_eq!(socket.ask(&commit).outcome(), Ok(()));
}

#[test]
fn members_that_wait_for_a_rebalance_do_not_delay_large_requests() {
    let server = TestServer::start(&["--max-in-flight-bytes=1024"]);
    let mut socket = server.connect();
    let mut waiting = server.connect();

    let member = socket.form_group(Member::new("g"));
    waiting.start_join(&mut Member::new("g"), |request| with_metadata(request, 100_000));
    socket.until_state(&member, "PreparingRebalance", 2);

    let large = metadata(&["orders"; 1000]);
    assert_eq!(socket.call(&large, METADATA_WITHOUT_TOPIC_IDS).topics.len(), 1);
    assert!(waiting.is_waiting());
}

#[test]
fn reading_creates_no_offsets_topic() {
    let server = TestServer::start(&[]);
    let mut socket = server.connect();
    let member = Member::new("g");
    let find_offsets_topic =
        || server.connect().call(&metadata(&["__consumer_offsets"]), METADATA_WITHOUT_TOPIC_IDS).outcome();

    assert_eq!(socket.stable_offset(&member), Ok(NO_OFFSET));
    assert_eq!(socket.heartbeat(&member), Err(UnknownMemberId));
    assert_eq!(find_offsets_topic(), Err(UnknownTopicOrPartition));

    assert_eq!(socket.commit_offset(&member, 1), Ok(()));
    assert_eq!(find_offsets_topic(), Ok(()));
}

#[test]
fn groups_that_no_request_has_named_since_a_restart_are_served_and_count_against_the_limit() {
    let flags = ["--max-groups=3"];
    let server = TestServer::start(&flags);
    let mut socket = server.connect();
    let member = socket.form_group(Member::new("g"));
    let kept = Member::new("kept");
    let deleted = Member::new("deleted");
    assert_eq!(socket.commit_offset(&kept, 1), Ok(()));
    assert_eq!(socket.commit_offset(&deleted, 1), Ok(()));

    let server = TestServer::in_dir(server.stop(), Store::options(), &flags);
    let mut socket = server.connect();
    eventually("the load", || socket.stable_offset(&kept) == Ok(1));
    assert_eq!(socket.commit_offset(&member, 2), Ok(()));

    // The third group takes the last place, although no request has named it yet.
    let new = Member::new("new");
    assert_eq!(socket.commit_offset(&new, 1), Err(PolicyViolation));
    assert_eq!(socket.ask(&deleted.delete()).outcome(), Ok(()));
    assert_eq!(socket.commit_offset(&new, 1), Ok(()));
    assert_eq!(socket.group_status(&member), GroupStatus::new("Stable", 1));
}
