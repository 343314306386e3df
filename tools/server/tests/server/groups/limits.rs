//! The limits for groups, members and offsets.

use std::convert::identity;

use kafka_protocol::messages::{JoinGroupRequest, SyncGroupRequest};
use redrive::Store;

use crate::harness::{TestServer, eventually};
use crate::requests::groups::Member;
use crate::requests::{metadata, text};

fn with_metadata(mut request: JoinGroupRequest, bytes: usize) -> JoinGroupRequest {
    request.protocols[0].metadata = vec![0; bytes].into();
    request
}

#[test]
fn new_groups_and_members_above_the_limits_are_refused_until_there_is_space() {
    let server = TestServer::start(&["--max-groups=2", "--max-group-members=1"]);
    let mut socket = server.connect();
    let (member, [simple, third]) =
        (socket.form(Member::new("g"), identity), ["simple", "third"].map(Member::new));
    assert_eq!(
        [&simple, &third, &member].map(|member| socket.commit_offset(&member.commit(0, 1), 9)),
        [0, 44, 0]
    );
    let joins = [&third, &Member::new("g"), &member];
    assert_eq!(joins.map(|member| socket.call(&member.join(), 9).error_code), [44, 81, 0]);
    assert_eq!(socket.call(&simple.delete(), 2).results[0].error_code, 0);
    socket.form(third, identity);
}

#[test]
fn oversized_names_and_metadata_are_refused() {
    let server = TestServer::start(&[]);
    let (long, member) = ("x".repeat(1025), Member::new("g"));
    let requests = [
        Member::new(&long).join(),
        member.join().with_group_instance_id(Some(text(&long))),
        member.join().with_protocols(vec![member.join().protocols.remove(0); 33]),
        with_metadata(member.join(), 1 << 20),
        Member::new(&long[1..]).join(),
    ];
    assert_eq!(requests.map(|request| server.connect().call(&request, 9).error_code), [24, 42, 42, 10, 79]);
    assert_eq!(server.connect().commit_offset(&Member::new(&long).commit(0, 1), 9), 24);
}

#[test]
fn an_assignment_above_one_record_fails_and_starts_a_rebalance() {
    let server = TestServer::start(&[]);
    let (mut socket, mut member) = (server.connect(), Member::new("g"));
    socket.start_join(&mut member, identity);
    socket.finish_join(&mut member);
    let mut sync: SyncGroupRequest = member.sync(&[&member]);
    sync.assignments[0].assignment = vec![0; 2 << 20].into();
    assert_eq!((socket.call(&sync, 5).error_code, socket.heartbeat(&member)), (-1, 27));
}

#[test]
fn at_the_memory_limit_only_existing_members_and_offsets_are_served() {
    let server = TestServer::start(&["--max-group-bytes=4000"]);
    let mut socket = server.connect();
    let large = |request| with_metadata(request, 2000);
    let member = socket.form(Member::new("first"), large);
    let second = large(Member::new("second").join());
    assert_eq!(socket.call(&second, 9).error_code, 44);
    assert_eq!(socket.call(&large(member.join()), 9).error_code, 0);
    socket.leave(&member);
    eventually("the memory", || socket.call(&second, 9).error_code == 79);

    let mut commit = member.commit(0, 1).with_generation_id_or_member_epoch(-1);
    commit.topics[0].partitions[0].committed_metadata = Some(text(&"m".repeat(4000)));
    let requests = [commit.clone(), Member::new("other").commit(0, 1), commit];
    assert_eq!(requests.map(|request| socket.commit_offset(&request, 9)), [0, 44, 0]);
}

#[test]
fn members_that_wait_for_a_rebalance_do_not_delay_large_requests() {
    let server = TestServer::start(&["--max-in-flight-bytes=1024"]);
    let (mut socket, mut waiting) = (server.connect(), server.connect());
    let member = socket.form(Member::new("g"), identity);
    waiting.start_join(&mut Member::new("g"), |request| with_metadata(request, 100_000));
    socket.until_state(&member, "PreparingRebalance", 2);
    assert_eq!(socket.call(&metadata(&["orders"; 1000]), 9).topics.len(), 1);
    assert!(waiting.is_waiting());
}

#[test]
fn reading_creates_no_offsets_topic() {
    let server = TestServer::start(&[]);
    let (mut socket, member) = (server.connect(), Member::new("g"));
    assert_eq!((socket.committed(&member), socket.heartbeat(&member)), (Ok(-1), 25));
    let code = || server.connect().call(&metadata(&["__consumer_offsets"]), 9).topics[0].error_code;
    assert_eq!((code(), socket.commit_offset(&member.commit(0, 1), 9), code()), (3, 0, 0));
}

#[test]
fn groups_that_no_request_has_named_since_a_restart_are_served_and_count_against_the_limit() {
    let flags = ["--max-groups=3"];
    let server = TestServer::start(&flags);
    let mut socket = server.connect();
    let member = socket.form(Member::new("g"), identity);
    let [kept, deleted, new] = ["kept", "deleted", "new"].map(Member::new);
    assert_eq!([&kept, &deleted].map(|member| socket.commit_offset(&member.commit(0, 1), 9)), [0, 0]);

    let server = TestServer::in_dir(server.stop(), Store::options(), &flags);
    let mut socket = server.connect();
    eventually("the load", || socket.committed(&kept) == Ok(1));
    assert_eq!(socket.commit_offset(&member.commit(0, 2), 9), 0);
    assert_eq!(socket.commit_offset(&new.commit(0, 1), 9), 44);
    assert_eq!(socket.call(&deleted.delete(), 2).results[0].error_code, 0);
    assert_eq!(socket.commit_offset(&new.commit(0, 1), 9), 0);
    assert_eq!(socket.group_state(&member), ("Stable".to_owned(), 1));
}
