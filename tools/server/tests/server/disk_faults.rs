//! One node on a disk that fills up, or that fails a sync.
//!
//! The *reserve* is the file `redrive-reserve`. On a full disk, a node takes the space of that file to start or to
//! delete a topic. The tests kill a node by dropping its process.
//!
//! A *frame* is an entry in the Raft log's file, and a *purge* removes old entries. A start copies the Raft log to a
//! new file if there is space, which makes frames durable that were only in the page cache.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use kafka_protocol::ResponseError::{CoordinatorNotAvailable, KafkaStorageError};
use redrive_kafka::Process;

use crate::harness::{Socket, eventually, require_kcat};
use crate::outcome::HasOutcome;
use crate::program::{fail_to_start, start, start_command};
use crate::programs::{Program, SERVER, produce_mib};
use crate::requests::groups::Member;
use crate::requests::{KEEP_FOREVER, LATEST, create_topic, delete_topics, init};
use crate::versions::CREATE_TOPICS_WITHOUT_IDS;
use crate::volume::Volume;

const RAFT_LOG: &str = "redrive-raft-log";

fn command_in(volume: &Volume, dir: &Path) -> Command {
    let mut command = volume.command(SERVER);
    command.args(["--log-level=error", "--set=transaction.state.log.num.partitions=1", "--log-dir"]).arg(dir);
    command
}

fn start_in(volume: &Volume, dir: &Path) -> (Process, SocketAddr) {
    let (process, [address, _]) = start_command(command_in(volume, dir));
    (process, address)
}

fn produce(address: SocketAddr, value: &str) -> Result<String, String> {
    Program::kcat(&[address], "-P -t orders -X retries=0").write(&format!("{value}\n")).finish()
}

/// Returns the first word of each record.
fn consume(address: SocketAddr) -> Vec<String> {
    let printed = Program::kcat(&[address], "-C -t orders -e -q -X fetch.wait.max.ms=10").finish().unwrap();
    let records = printed.lines().filter(|line| !line.starts_with('%'));
    records.map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

/// The deleted topic's space must be free long before `file.delete.delay.ms`, which restarts with the node.
fn delete_and_write_again(address: SocketAddr) {
    let mut socket = Socket::connect(address);
    assert_eq!(socket.ask(&delete_topics(&["orders"])).outcome(), Ok(()));

    let create = create_topic("later", 1, 1, KEEP_FOREVER);
    eventually("space for a topic", || socket.call(&create, CREATE_TOPICS_WITHOUT_IDS).outcome().is_ok());
    eventually("space for records", || produce_mib(&[address], "later", 1).is_ok());
}

#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn a_producer_is_refused_before_the_disk_is_full_and_a_deletion_frees_space() {
    let dir = tempfile::tempdir().unwrap();
    require_kcat();
    let volume = Volume::tmpfs(dir.path(), 16);
    let (process, address) = start_in(&volume, dir.path());
    let printed = produce_mib(&[address], "orders", 20).unwrap_err();
    assert!(printed.contains("Disk error"), "{printed}");
    drop(process);

    let (_process, address) = start_in(&volume, dir.path());
    let mut socket = Socket::connect(address);
    let wide = create_topic("wide", 1000, 1, KEEP_FOREVER);
    assert_eq!(socket.call(&wide, CREATE_TOPICS_WITHOUT_IDS).outcome(), Err(KafkaStorageError));

    // Consumers still work.
    assert_eq!(socket.commit_offset(&Member::new("g"), 1), Ok(()));
    delete_and_write_again(address);
}

#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn a_node_starts_on_a_full_disk_and_deletes_a_topic() {
    let dir = tempfile::tempdir().unwrap();
    require_kcat();
    let volume = Volume::tmpfs(dir.path(), 32);
    let (process, address) = start_in(&volume, dir.path());
    produce_mib(&[address], "orders", 8).unwrap();
    drop(process);
    volume.fill(dir.path());

    // The second start finds the reserve's space free, and must not lose it either.
    drop(start_in(&volume, dir.path()));
    let (_process, address) = start_in(&volume, dir.path());
    assert_eq!(Socket::connect(address).offset_for(LATEST), 128, "8 MiB in records of 64 KiB");

    delete_and_write_again(address);
    eventually("a new reserve", || volume.run(dir.path(), "test -s redrive-reserve").is_ok());
}

/// After a power loss, the partitions and their records can be only in the Raft log.
#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn a_start_that_cannot_replay_the_raft_log_names_what_it_needs() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    require_kcat();
    let volume = Volume::tmpfs(dir, 64);
    let (process, address) = start_in(&volume, dir);
    produce_mib(&[address], "orders", 8).unwrap();
    volume.run(dir, "cp redrive-store.conf earlier").unwrap();
    let wide = create_topic("wide", 200, 1, KEEP_FOREVER);
    assert_eq!(Socket::connect(address).call(&wide, CREATE_TOPICS_WITHOUT_IDS).outcome(), Ok(()));
    drop(process);

    let number_before = |error: &str, unit: &str| -> u64 {
        let (before, _) = error.split_once(unit).expect(error);
        before.rsplit(' ').next().unwrap().parse().expect(error)
    };
    let leave_inodes = |count: u64| {
        let script = format!("mount -o remount,nr_inodes=$(($(stat -f -c '%c - %d' .) + {count})) \"$0\"");
        volume.run(dir, &script).unwrap();
    };

    // The store has not created the wide topic yet, and there are inodes for only a few of its partitions.
    volume.run(dir, "mv earlier redrive-store.conf && rm -r wide-*").unwrap();
    leave_inodes(100);
    let error = fail_to_start(&mut command_in(&volume, dir));
    assert!(error.contains("lacks inodes, and the start needs"), "{error}");
    leave_inodes(number_before(&error, " inodes;"));
    drop(start_in(&volume, dir));

    // The records are lost, and another program takes all space.
    volume.run(dir, "truncate -s 0 orders-0/*.log").unwrap();
    volume.fill(dir);
    let error = fail_to_start(&mut command_in(&volume, dir));
    assert!(error.contains("lacks space") && !error.contains("delete_topic"), "{error}");
    volume.run(dir, &format!("truncate -s -{}K filler", number_before(&error, " KiB and"))).unwrap();
    let (_process, address) = start_in(&volume, dir);
    assert_eq!(Socket::connect(address).offset_for(LATEST), 128, "8 MiB in records of 64 KiB");
}

/// The last entry is larger than the reserve. It is not known to be committed, so a purge has to keep it.
#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn a_node_starts_on_a_disk_too_full_to_rewrite_its_raft_log() {
    let dir = tempfile::tempdir().unwrap();
    require_kcat();
    let volume = Volume::tmpfs(dir.path(), 16);
    let (process, address) = start_in(&volume, dir.path());
    produce(address, "first").unwrap();

    // Restoring the earlier commit file makes the node forget that the large entry is committed.
    volume.run(dir.path(), "cp redrive-raft-commit earlier").unwrap();
    produce(address, &format!("large {}", "x".repeat(900_000))).unwrap();
    drop(process);
    volume.run(dir.path(), "mv earlier redrive-raft-commit").unwrap();
    volume.fill(dir.path());

    for _ in 0..2 {
        let (_process, address) = start_in(&volume, dir.path());
        assert_eq!(consume(address), ["first", "large"]);
    }
}

#[test]
#[ignore = "needs kcat and user namespaces; run by .ci/run external"]
fn the_coordinators_leave_the_last_free_space_for_a_deletion() {
    let dir = tempfile::tempdir().unwrap();
    require_kcat();
    let volume = Volume::tmpfs(dir.path(), 8);
    let (_process, address) = start_in(&volume, dir.path());
    produce(address, "apples").unwrap();

    // Only 512 KiB stay free.
    volume.fill(dir.path());
    volume.run(dir.path(), "truncate -s -512K filler").unwrap();

    let mut socket = Socket::connect(address);
    eventually("the refusal", || socket.ask(&init("billing")).outcome() == Err(CoordinatorNotAvailable));
    assert_eq!(socket.commit_offset(&Member::new("g"), 1), Err(CoordinatorNotAvailable));

    assert_eq!(consume(address), ["apples"]);
    assert_eq!(socket.ask(&delete_topics(&["orders"])).outcome(), Ok(()));
}

/// After a failed sync, a file's pages stay in the cache and look clean. A hard link lets the test take them away
/// later.
#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn frames_that_a_restart_found_only_in_the_page_cache_survive_a_remount() {
    require_kcat();
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let failed_file = root.path().join("failed");
    // The Raft log's file is padded with zeros.
    let written = || fs::read(dir.join(RAFT_LOG)).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;

    // The test pretends that the sync of the second record has failed.
    let (process, [address, _]) = start(&dir);
    produce(address, "first").unwrap();
    let durable = written();
    produce(address, "second").unwrap();
    drop(process);
    let lost = vec![0; written() - durable];
    fs::hard_link(dir.join(RAFT_LOG), &failed_file).unwrap();

    let (process, [address, _]) = start(&dir);
    produce(address, "third").unwrap();
    drop(process);

    // As a remount would, this erases the second record from the file whose sync failed.
    File::options().write(true).open(&failed_file).unwrap().write_all_at(&lost, durable as u64).unwrap();

    let (_process, [address, _]) = start(&dir);
    assert_eq!(consume(address), ["first", "second", "third"]);
}

/// The image is sparse, so its blocks of zeros cannot be written while the tmpfs below it is full. ext4 has no journal
/// here, because a failed journal write makes it read-only.
#[test]
#[ignore = "needs kcat, root and loop devices; run by .ci/deep long"]
fn writes_after_a_failed_sync_on_ext4_survive_a_remount() {
    require_kcat();
    for is_full_at_restart in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let volume = Volume::privileged_tmpfs(root, 96);
        let format = "truncate -s 48M image && mkfs.ext4 -q -b 4096 -m 0 -O ^has_journal image && mkdir ext4";
        let mount = "mount -o loop,errors=continue image ext4 && mkdir -p ext4/data";
        volume.run(root, &format!("{format} && {mount}")).expect("ext4 on a loop device");

        let dir = root.join("ext4/data");
        let (mut process, address) = start_in(&volume, &dir);
        produce(address, "first").unwrap();

        // This makes only the Raft log larger than the reserve, so that a full disk has no space for its copy.
        produce_mib(&[address], "padding", 1).unwrap();
        assert_eq!(Socket::connect(address).ask(&delete_topics(&["padding"])).outcome(), Ok(()));
        volume.run(&dir, "rm -rf padding-*").unwrap();

        // The next sync fails, and the node exits.
        volume.run(root, "sync -f ext4 && fallocate --dig-holes image").unwrap();
        volume.fill(root);
        produce(address, &format!("unacknowledged {}", "x".repeat(20_000))).unwrap_err();
        assert_eq!(process.0.wait().unwrap().code(), Some(1));
        volume.run(root, "rm filler").unwrap();

        // The node restarts with the same page cache, and acknowledges a write before the remount.
        if is_full_at_restart {
            volume.fill(&dir);
        }
        let (process, address) = start_in(&volume, &dir);
        volume.run(&dir, "rm -f filler").unwrap();
        eventually("a later write", || produce(address, "later").is_ok());
        drop(process);
        volume.run(root, &format!("umount ext4 && {mount}")).unwrap();

        let (_process, address) = start_in(&volume, &dir);
        // A copy of the log keeps the frame, and without space for one it is dropped.
        let expected: &[_] =
            if is_full_at_restart { &["first", "later"] } else { &["first", "unacknowledged", "later"] };
        assert_eq!(consume(address), expected);
    }
}
