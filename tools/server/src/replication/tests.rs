//! Storage tests. The tests of whole clusters are in `tests/server/failover`.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use std::{fs, io};

use openraft::raft::{self, AppendEntriesRequest, VoteResponse};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, LogIdOptionExt, RaftLogReader, RaftSnapshotBuilder, StorageError};
use redrive::Store;
use redrive::batch::{BatchBuilder, NewRecord};
use redrive::durability::Durability;
use redrive::io::FileSystem;
use redrive::producer_state::Isolation;
use redrive::store::StoreOptions;
use redrive::types::Offset;
use redrive_tests::harness::hooked::hooked;
use tempfile::{TempDir, tempdir};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::error::Result;
use super::messages::{AppendResponse, VoteRequest};
use super::raft_log::RaftLog;
use super::snapshot::{self, Download, SnapshotData};
use super::state_machine::StateMachine;
use super::transport::{Hello, Request};
use super::types::{Chunk, Command, Entry, Reply, TopicSpec, Types, Vote};
use super::{files, preflight, seed};

type Machine = Arc<StateMachine>;

fn store_options() -> StoreOptions {
    Store::options().replicated_by_server().keep_open_transactions().durability(Durability::PageCache)
}

fn store(dir: &Path) -> Store {
    store_options().open(dir).unwrap()
}

fn open(dir: &Path) -> Result<(Machine, RaftLog)> {
    StateMachine::open(store(dir), dir, 0, [0, 1, 2].into())
}

fn entry(term: u64, index: u64, command: Command) -> Entry {
    Entry {
        log_id: openraft::testing::log_id::<Types>(term, 0, index),
        payload: EntryPayload::Normal(command),
    }
}

fn create_topic() -> Command {
    let properties = [("retention.ms".into(), "-1".into())].into();
    Command::CreateTopic(TopicSpec { name: "t".into(), id: Some([7; 16]), partitions: 1, properties })
}

fn batch(offset: i64) -> Vec<u8> {
    let record = NewRecord { timestamp: 1, value: Some(b"v"), ..NewRecord::default() };
    BatchBuilder::new(Offset(offset)).leader_epoch(1).push(&record).unwrap().build().unwrap()
}

/// Only the last offset has a record, as if the others had been compacted.
fn append(start: i64, end: i64) -> Command {
    Command::Append {
        term: 1,
        chunks: vec![Chunk { partition: 1, start, end, batches: batch(end - 1).into() }],
    }
}

fn filled(dir: &Path, ends: &[i64]) -> Machine {
    let machine = open(dir).unwrap().0;
    let appends = [0].iter().chain(ends).zip(ends).map(|(start, end)| append(*start, *end));
    apply(&machine, [create_topic()].into_iter().chain(appends));
    machine
}

fn apply(machine: &Machine, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        let index = machine.replica.lock().state.meta.last_log_id.next_index();
        machine.replica.lock().apply(entry(1, index, command)).unwrap();
        machine.settle().unwrap();
    }
}

async fn install(leader: &mut Machine, follower: &mut Machine) {
    let snapshot = leader.build_snapshot().await.unwrap();
    follower.install_snapshot(&snapshot.meta, snapshot.snapshot).await.unwrap();
}

fn fixture(name: &str) -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

/// The offsets of the visible records, and the log end offset.
fn contents(machine: &Machine) -> (Vec<i64>, i64) {
    let log = machine.store.broker().partition("t", 0).unwrap().log().clone();
    let mut records = log.records(log.log_start_offset(), Isolation::ReadCommitted);
    (
        std::iter::from_fn(|| records.next().unwrap().map(|record| record.offset.0)).collect(),
        log.log_end_offset().0,
    )
}

struct Builder;

impl StoreBuilder<Types, RaftLog, Machine, TempDir> for Builder {
    async fn build(&self) -> std::result::Result<(TempDir, RaftLog, Machine), StorageError<Types>> {
        let dir = redrive_tests::scale::scratch_dir().unwrap();
        let (machine, log) = open(dir.path()).unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openraft_storage_suite() {
    Suite::test_all(Builder).await.unwrap();
}

/// Writes every kind of record and command, and leaves entries 1 to 3 and a vote in term 2.
async fn write_log(dir: &Path) {
    RaftLog::create(dir).unwrap();
    let mut log = RaftLog::open(dir).unwrap();
    let commands =
        [append(0, 1), create_topic(), append(0, 1), Command::Register(2, ("host".into(), 9092), [9; 16])];
    let entries: Vec<_> =
        commands.into_iter().zip(0..).map(|(command, index)| entry(1, index, command)).collect();
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.blocking_append(entries.clone()).await.unwrap();
    let unpurged = fs::read(dir.join(files::LOG)).unwrap();
    log.purge(entries[0].log_id).await.unwrap();
    while fs::read(dir.join(files::LOG)).unwrap() == unpurged {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    log.save_committed(Some(entries[2].log_id)).await.unwrap();
    log.truncate_after(Some(entries[2].log_id)).await.unwrap();
    log.blocking_append([entry(2, 3, Command::AllocateProducerIds)]).await.unwrap();
}

async fn terms(log: &mut RaftLog) -> Vec<u64> {
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new(2, 1)));
    log.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id.leader_id.term).collect()
}

#[tokio::test]
async fn only_the_last_frame_of_the_log_may_be_damaged() {
    const LAST_FRAME_BYTES: usize = 18;
    let dir = tempdir().unwrap();
    write_log(dir.path()).await;
    assert_eq!(terms(&mut RaftLog::open(dir.path()).unwrap()).await, [1, 1, 2]);
    let path = dir.path().join(files::LOG);
    let bytes = fs::read(&path).unwrap();
    for position in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[position] ^= 0x10;
        fs::write(&path, &damaged).unwrap();
        let opened = RaftLog::open(dir.path());
        assert_eq!(opened.is_ok(), position >= bytes.len() - LAST_FRAME_BYTES, "byte {position}");
        match opened {
            Ok(mut log) => assert_eq!(terms(&mut log).await, [1, 1]),
            Err(_) => assert_eq!(fs::read(&path).unwrap(), damaged),
        }
    }
}

#[tokio::test]
async fn the_commit_file_counts_only_for_entries_of_its_leader() {
    let (dir, id) =
        (tempdir().unwrap(), |term, index| Some(openraft::testing::log_id::<Types>(term, 0, index)));
    let open = || RaftLog::open(dir.path()).unwrap();
    write_log(dir.path()).await;
    for (saved, read) in
        [(id(1, 1), id(1, 1)), (id(3, 3), id(1, 1)), (id(4, 9), id(1, 1)), (id(2, 900), id(2, 3))]
    {
        open().save_committed(saved).await.unwrap();
        assert_eq!(open().read_committed().await.unwrap(), read);
    }
    RaftLog::create(dir.path()).unwrap();
    open().blocking_append([entry(1, 0, create_topic())]).await.unwrap();
    assert_eq!(open().read_committed().await.unwrap(), None);
    fs::write(dir.path().join(files::COMMIT), b"torn").unwrap();
    assert_eq!(open().read_committed().await.unwrap(), None);
}

#[tokio::test]
async fn a_vote_that_was_won_after_the_last_entry_may_hide_a_lease_after_a_restart() {
    let dir = tempdir().unwrap();
    RaftLog::create(dir.path()).unwrap();
    let mut log = RaftLog::open(dir.path()).unwrap();
    assert!(!log.may_hide_a_lease(), "a new node has followed no leader");
    log.save_vote(&Vote::new(2, 1)).await.unwrap();
    log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    drop(log);

    let mut log = RaftLog::open(dir.path()).unwrap();
    assert!(log.may_hide_a_lease());
    log.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
    log.blocking_append([entry(2, 0, create_topic())]).await.unwrap();
    drop(log);
    assert!(!RaftLog::open(dir.path()).unwrap().may_hide_a_lease());
}

#[tokio::test]
async fn a_start_removes_the_partial_copy_of_a_crashed_one() {
    let dir = tempdir().unwrap();
    write_log(dir.path()).await;
    let copy = dir.path().join(files::LOG).with_extension("tmp");
    fs::write(&copy, [7; 4096]).unwrap();
    assert_eq!(terms(&mut RaftLog::open(dir.path()).unwrap()).await, [1, 1, 2]);
    assert!(!copy.exists());
}

#[test]
fn a_new_term_discards_the_old_leaders_tail_and_proposals() {
    let dir = tempdir().unwrap();
    let machine = filled(dir.path(), &[1]);
    let mut replica = machine.replica.lock();
    replica.lead(1).unwrap();
    let ack = replica.state.slots[&1].partition.as_ref().unwrap().append(&mut batch(0), None).unwrap();
    let chunks = replica.uncommitted(1).unwrap();
    assert_eq!((chunks.len(), contents(&machine)), (1, (vec![0], 2)));
    assert_eq!(replica.apply(entry(2, 2, Command::Append { term: 1, chunks })).unwrap(), Reply::Ignored);
    assert_eq!(contents(&machine), (vec![0], 1));
    assert!(redrive::store::block_on(ack.into_future()).is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_replaces_a_partition_only_if_records_were_removed() {
    // The leader has compacted offset 0 away. In the second case, the follower has also missed the removed offset 2.
    for (leader, expected) in [(&[2, 3, 4][..], vec![0, 1, 2, 3]), (&[2, 4], vec![1, 3])] {
        let from = tempdir().unwrap();
        let to = tempdir().unwrap();
        let mut leader = filled(from.path(), leader);
        let mut follower = filled(to.path(), &[1, 2]);
        install(&mut leader, &mut follower).await;
        drop(follower);
        assert_eq!(contents(&open(to.path()).unwrap().0), (expected, 4));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_may_end_in_a_compacted_range() {
    let from = tempdir().unwrap();
    let to = tempdir().unwrap();
    let mut leader = filled(from.path(), &[1, 9]);
    let mut follower = open(to.path()).unwrap().0;
    leader.replica.lock().state.slots.get_mut(&1).unwrap().end = 5;
    install(&mut leader, &mut follower).await;
    drop((leader, follower));
    for dir in [&from, &from, &to] {
        assert_eq!(contents(&open(dir.path()).unwrap().0), (vec![0], 5));
    }
}

/// Starts a node whose store is killed after so many storage calls, not counting those of its open. Returns whether the
/// start has finished before that.
fn start_until_killed(dir: &Path, calls: i64) -> bool {
    let calls_left = Arc::new(AtomicI64::new(i64::MAX));
    let counter = Arc::clone(&calls_left);
    let storage = hooked(Arc::new(FileSystem), move |_, _| {
        if counter.fetch_sub(1, Ordering::Relaxed) > 0 { Ok(()) } else { Err(io::Error::other("killed")) }
    });
    let store = store_options().storage(storage).open(dir).unwrap();

    calls_left.store(calls, Ordering::Relaxed);
    StateMachine::open(store, dir, 0, [0, 1, 2].into()).is_ok()
}

/// Leaves a node whose snapshot ends at 7, between its records 2 and 8.
async fn snapshot_in_gap(dir: &Path, log_start: i64) {
    let mut machine = filled(dir, &[1, 3, 9]);
    machine.replica.lock().state.slots.get_mut(&1).unwrap().end = 7;
    machine.build_snapshot().await.unwrap();
    let partition = machine.store.broker().partition("t", 0).unwrap();
    partition.log().increment_log_start_offset(Offset(log_start)).unwrap();
}

/// Like [`open`], but the store refuses damage below the snapshot, as in the server.
fn open_checked(dir: &Path) -> Result<Machine> {
    let ends = preflight::durable_ends(dir, &seed::read(dir)?.unwrap().state)?;
    let store = store_options().durable_ends(ends).open(dir)?;
    Ok(StateMachine::open(store, dir, 0, [0, 1, 2].into())?.0)
}

/// Appends a part of a batch to `t-0`, as a power loss may leave it.
fn tear_next_batch(dir: &Path) {
    let paths = fs::read_dir(dir.join("t-0")).unwrap().map(|entry| entry.unwrap().path());
    let active = paths.filter(|path| path.extension().is_some_and(|kind| kind == "log")).max().unwrap();
    let torn = [fs::read(&active).unwrap(), vec![0; 20]].concat();
    fs::write(active, torn).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_step_of_a_rewind_into_a_gap_is_repaired() {
    for (log_start, is_torn) in [(0, false), (0, true), (8, false)] {
        for calls in 0.. {
            let dir = redrive_tests::scale::scratch_dir().unwrap();
            snapshot_in_gap(dir.path(), log_start).await;
            let has_started = start_until_killed(dir.path(), calls);
            if is_torn {
                tear_next_batch(dir.path());
            }

            let context = format!("log start {log_start}, torn: {is_torn}, {calls} calls");
            let machine = open_checked(dir.path()).unwrap_or_else(|error| panic!("{context}: {error}"));
            let (offsets, end) = contents(&machine);
            assert_eq!(end, 7, "{context}");
            // Records below the log start may be back until the entry that deleted them is applied again.
            assert!(offsets == [0, 2] || (log_start > 0 && offsets.is_empty()), "{context}: {offsets:?}");
            assert!(!dir.path().join(files::GAP).exists(), "{context}");
            if has_started {
                break;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_file_of_a_gap_removes_no_record_and_hides_no_loss() {
    let dir = tempdir().unwrap();
    snapshot_in_gap(dir.path(), 0).await;
    let path = dir.path().join(files::GAP);
    let gap = (0..).find_map(|calls| {
        assert!(!start_until_killed(dir.path(), calls));
        fs::read(&path).ok()
    });

    // An older release has ignored the file, and gone on.
    let mut machine = open_checked(dir.path()).unwrap();
    apply(&machine, [append(7, 9)]);
    machine.build_snapshot().await.unwrap();
    drop(machine);
    fs::write(&path, gap.as_ref().unwrap()).unwrap();
    assert_eq!(contents(&open_checked(dir.path()).unwrap()), (vec![0, 2, 8], 9));

    // The last record before the gap is lost.
    let dir = tempdir().unwrap();
    snapshot_in_gap(dir.path(), 0).await;
    store(dir.path()).broker().partition("t", 0).unwrap().truncate_to(Offset(2)).unwrap();
    fs::write(dir.path().join(files::GAP), gap.unwrap()).unwrap();
    let error = open_checked(dir.path()).err().unwrap().to_string();
    assert!(error.contains("but was durable up to 7"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn version_2_files_are_stable() {
    let from = tempdir().unwrap();
    let to = tempdir().unwrap();
    let mut leader = filled(from.path(), &[1, 3]);
    let SnapshotData::Local(state) = leader.build_snapshot().await.unwrap().snapshot else {
        panic!("not local")
    };
    drop(filled(to.path(), &[1]));
    let mut download = Download::new(to.path(), &state).unwrap();
    snapshot::stream(&state, &[].into(), |piece| download.writer.write(&piece)).unwrap();
    download.finish().unwrap().persist(to.path().join(files::SNAPSHOT)).unwrap();
    write_log(to.path()).await;
    RaftLog::open(to.path()).unwrap();
    for name in FILES {
        assert_eq!(
            fs::read(to.path().join(name)).unwrap(),
            fs::read(fixture("raft-v2").join(name)).unwrap(),
            "{name}"
        );
    }
}

const FILES: [&str; 4] = [files::LOG, files::COMMIT, files::STATE, files::SNAPSHOT];

#[tokio::test(flavor = "multi_thread")]
async fn files_of_every_version_resume_an_interrupted_install() {
    for version in ["raft-v1", "raft-v2"] {
        let dir = tempdir().unwrap();
        let seed = filled(dir.path(), &[1]).seed.clone();
        FILES
            .iter()
            .for_each(|name| _ = fs::copy(fixture(version).join(name), dir.path().join(name)).unwrap());
        let (machine, mut log) = open(dir.path()).unwrap();
        assert_eq!(
            (contents(&machine), terms(&mut log).await),
            ((vec![0, 2], 3), vec![1, 1, 2]),
            "{version}"
        );
        // A replaced node must get the seed that an earlier release computed.
        assert_eq!(machine.seed, seed);
        assert!(!dir.path().join(files::SNAPSHOT).exists());
        assert!(
            [files::LOG, files::STATE].iter().all(|name| fs::read(dir.path().join(name)).unwrap()[7] == 2)
        );
    }
}

/// If this fails, the peer protocol needs a new version.
#[test]
fn version_2_messages_are_stable() {
    let dir = tempdir().unwrap();
    let vote = Vote::new_committed(2, 1);
    let machine = filled(dir.path(), &[1]);
    let hello =
        Hello { magic: *files::MAGIC, node_id: 1, seed: machine.seed.clone(), cluster_id: Some([9; 16]) };
    let commands = [
        append(0, 1),
        Command::AllocateProducerIdsFrom(5),
        Command::CreatePartitions(1, 2),
        Command::DeleteRecords(vec![(1, 1)]),
        Command::DeleteTopic(1),
    ];
    let entries = commands.into_iter().zip(0..).map(|(command, index)| entry(2, index, command)).collect();
    let append = |entries| AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
    let requests = [
        Request::Append(append(entries)),
        Request::Heartbeat(append(Vec::new())),
        Request::Vote(VoteRequest::from_raft(raft::VoteRequest::new(vote, None))),
        Request::Snapshot(vote, machine.replica.lock().state.clone()),
        Request::Forward(create_topic()),
    ];
    let responses = (AppendResponse::HigherVote(vote), VoteResponse::<Types>::new(vote, None, true));
    let bytes = postcard::to_vec(&(hello, requests, responses)).unwrap();
    assert_eq!(bytes, fs::read(fixture("raft-v2/messages")).unwrap());
}

#[test]
fn the_read_index_request_is_stable() {
    assert_eq!(postcard::to_vec(&Request::ReadIndex { spare_bytes: 300 }).unwrap(), [7, 0xac, 2]);
}

/// Deletes `t`, and creates it again with one record.
fn recreate() -> [Command; 3] {
    let topic = TopicSpec { name: "t".into(), id: Some([8; 16]), partitions: 1, properties: [].into() };
    let chunks = vec![Chunk { partition: 2, start: 0, end: 1, batches: batch(0).into() }];
    [Command::DeleteTopic(1), Command::CreateTopic(topic), Command::Append { term: 1, chunks }]
}

#[tokio::test(flavor = "multi_thread")]
async fn late_commands_for_a_deleted_topic_do_not_reach_its_successor() {
    let dir = tempdir().unwrap();
    let machine = filled(dir.path(), &[1, 2]);
    apply(&machine, recreate());
    let late =
        [Command::DeleteTopic(1), Command::DeleteRecords(vec![(1, 1)]), Command::CreatePartitions(1, 5)];
    apply(&machine, late.into_iter().chain([append(2, 3), Command::DeleteTopic(0)]));
    assert_eq!((contents(&machine), machine.store.broker().partitions().len()), ((vec![0], 1), 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_at_any_step_of_recreating_a_topic_is_replayed() {
    for (steps, has_snapshot) in [(1, true), (1, false), (2, true), (3, true), (3, false)] {
        let dir = tempdir().unwrap();
        let mut machine = filled(dir.path(), &[1, 2]);
        machine.build_snapshot().await.unwrap();
        apply(&machine, recreate().into_iter().take(steps - 1));
        if steps == 1 && has_snapshot {
            // The deletion is saved, but the partitions are still there.
            machine.replica.lock().apply(entry(1, 3, Command::DeleteTopic(1))).unwrap();
        } else {
            apply(&machine, recreate().into_iter().skip(steps - 1).take(1));
        }
        if has_snapshot {
            machine.build_snapshot().await.unwrap();
        }
        drop(machine);
        let machine = open(dir.path()).unwrap().0;
        let applied = machine.replica.lock().state.meta.last_log_id.next_index() as usize;
        apply(&machine, recreate().into_iter().skip(applied - 3));
        assert_eq!(contents(&machine), (vec![0], 1), "{steps} steps, {has_snapshot}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_brings_the_topic_changes_that_a_follower_missed() {
    let from = tempdir().unwrap();
    let to = tempdir().unwrap();
    let mut leader = filled(from.path(), &[1, 2]);
    let mut follower = filled(to.path(), &[1, 2]);
    apply(&leader, recreate());
    let mut three = BatchBuilder::new(Offset(1));
    let record = NewRecord { timestamp: 1, ..NewRecord::default() };
    (0..3).for_each(|_| _ = three.leader_epoch(1).push(&record).unwrap());
    let chunks = vec![Chunk { partition: 2, start: 1, end: 4, batches: three.build().unwrap().into() }];
    let inside_the_batch = Command::DeleteRecords(vec![(2, 2)]);
    apply(&leader, [Command::Append { term: 1, chunks }, inside_the_batch, Command::CreatePartitions(2, 3)]);
    install(&mut leader, &mut follower).await;
    drop(follower);
    let follower = open(to.path()).unwrap().0;
    let topic = follower.store.get_topic("t").unwrap();
    assert_eq!(
        (contents(&follower), topic.partition_count(), topic.id().unwrap().0),
        ((vec![2, 3], 4), 3, [8; 16])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_starts_below_records_that_were_deleted_since_the_snapshot() {
    let dir = tempdir().unwrap();
    let mut machine = filled(dir.path(), &[1]);
    machine.build_snapshot().await.unwrap();
    let later = [append(1, 2), append(2, 3), Command::DeleteRecords(vec![(1, 2)])];
    apply(&machine, later.clone());
    drop(machine);
    let machine = open(dir.path()).unwrap().0;
    apply(&machine, later);
    assert_eq!(contents(&machine), (vec![2], 3));
}

/// Makes every sync of the Raft log slow in the directories whose name asks for it.
pub(super) fn delay_sync(path: &Path) {
    if path.to_string_lossy().contains("slow-disk") {
        std::thread::sleep(Duration::from_millis(300));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_slow_disks_elect_a_leader_and_commit() {
    let address = |id| format!("{id}=127.0.0.1:{}", redrive_kafka::free_port().unwrap());
    let peers = format!("--peers={}", [0, 1, 2].map(address).join(","));
    let root = TempDir::with_prefix("slow-disk").unwrap();
    let mut nodes = Vec::new();
    for id in ["0", "1", "2"] {
        let config: crate::Config =
            clap::Parser::parse_from(["", "--log-dir=unused", "--node-id", id, &peers]);
        let dir = root.path().join(id);
        let advertised = ("localhost".to_owned(), 1);
        nodes.push(
            super::Node::start(&config.replication, &dir, Store::options(), advertised, false).await.unwrap(),
        );
    }
    tokio::time::timeout(Duration::from_secs(60), nodes[0].leader_known()).await.unwrap();
    assert!(nodes[1].create_topic("t", 1, Vec::new()).await.unwrap());
    futures_util::future::try_join_all(nodes.iter().map(super::Node::shutdown)).await.unwrap();
}

/// Node 0 of three, whose peers are played by the test.
struct SlowFollower {
    node: super::Node,
    address: String,
    _peers: [std::net::TcpListener; 2],
    _dir: TempDir,
}

impl SlowFollower {
    async fn start() -> Self {
        let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [one, two] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let address = format!("127.0.0.1:{}", redrive_kafka::free_port().unwrap());
        let peers = format!("--peers=0={address},1={one},2={two}");
        let args = ["", "--log-dir=unused", "--node-id=0", "--election-timeout-ms=1600", &peers];
        let config: crate::Config = clap::Parser::parse_from(args);
        let dir = TempDir::with_prefix("slow-disk").unwrap();
        // The peers never answer, so the node must have joined already.
        open(dir.path()).unwrap();
        fs::remove_file(dir.path().join(files::JOINING)).unwrap();
        let advertised = ("localhost".to_owned(), 1);
        let node = super::Node::start(&config.replication, dir.path(), Store::options(), advertised, false);
        Self { node: node.await.unwrap(), address, _peers: listeners, _dir: dir }
    }

    /// Returns the connection on which the response will arrive.
    async fn send(&self, request: Request) -> TcpStream {
        let mut stream = TcpStream::connect(&self.address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let hello = read_frame(&mut stream).await;
        for frame in [hello, postcard::to_vec(&request).unwrap()] {
            stream.write_u32(frame.len() as u32).await.unwrap();
            stream.write_all(&frame).await.unwrap();
        }
        stream
    }

    async fn request_vote(&self, term: u64, candidate: u64) -> TcpStream {
        let last = Some(openraft::testing::log_id::<Types>(1, 0, 9));
        let request = raft::VoteRequest::new(Vote::new(term, candidate), last);
        self.send(Request::Vote(VoteRequest::from_raft(request))).await
    }

    /// Whether a heartbeat is acknowledged without waiting for Raft, which would report a conflict or a higher vote.
    async fn answers_early(&self, term: u64, leader: u64) -> bool {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, leader),
            prev_log_id: Some(openraft::testing::log_id::<Types>(1, 0, 9)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let response = read_frame(&mut self.send(Request::Heartbeat(request)).await).await;
        matches!(postcard::from_bytes(&response).unwrap(), AppendResponse::Success)
    }
}

async fn read_frame(stream: &mut TcpStream) -> Vec<u8> {
    let mut frame = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut frame).await.unwrap();
    frame
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_extends_the_lease_of_only_the_newest_leader() {
    let follower = SlowFollower::start().await;
    assert!(follower.answers_early(5, 1).await);
    assert!(!follower.answers_early(4, 2).await);
    follower.node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_with_a_queued_higher_vote_extends_no_lease() {
    let follower = SlowFollower::start().await;
    assert!(follower.answers_early(5, 1).await);
    let _pending = follower.request_vote(6, 1).await;
    assert!(!follower.answers_early(5, 1).await);
    follower.node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_that_votes_for_the_loser_extends_the_winners_lease() {
    let follower = SlowFollower::start().await;
    let _pending = follower.request_vote(5, 2).await;
    assert!(follower.answers_early(5, 1).await);
    // A refused candidate does not count against later leaders.
    let refusal = read_frame(&mut follower.request_vote(9, 2).await).await;
    assert!(!postcard::from_bytes::<VoteResponse<Types>>(&refusal).unwrap().vote_granted);
    assert!(follower.answers_early(6, 1).await);
    follower.node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_that_contradicts_its_state_is_refused() {
    let dir = tempdir().unwrap();
    let dir = dir.path();
    let refusal =
        |node| StateMachine::open(store(dir), dir, node, [0, 1, 2].into()).err().unwrap().to_string();
    let truncate = |end| store(dir).broker().partition("t", 0).unwrap().truncate_to(Offset(end)).unwrap();
    filled(dir, &[1, 2]).close().unwrap();
    assert!(refusal(1).contains("belongs to node 0 of {0, 1, 2}"));
    store(dir).broker().partition("t", 0).unwrap().append_as_follower(&batch(2)).unwrap();
    assert!(refusal(0).contains("was modified"));
    truncate(2);
    drop(open(dir).unwrap());
    truncate(1);
    assert!(refusal(0).contains("t-0 ends at offset 1, but was durable up to 2"));
    fs::remove_file(dir.join(files::LOG)).unwrap();
    assert!(refusal(0).contains(files::LOG));
    write_log(dir).await;
    fs::remove_file(dir.join(files::STATE)).unwrap();
    assert!(refusal(0).contains("restore that file"));
}

#[test]
fn a_single_node_keeps_what_was_written_while_it_was_stopped() {
    let dir = tempdir().unwrap();
    let open = || StateMachine::open(store(dir.path()), dir.path(), 0, [0].into()).unwrap().0;
    let machine = open();
    machine.replica.lock().apply(entry(1, 0, create_topic())).unwrap();
    machine.close().unwrap();
    store(dir.path()).broker().partition("t", 0).unwrap().append_as_follower(&batch(0)).unwrap();
    let machine = open();
    assert_eq!((contents(&machine), machine.seed.epoch(1)), ((vec![0], 1), Some(2)));
}
