//! One node on a disk that fills up, or that fails a sync.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;

use redrive_kafka::Process;

use crate::harness::{Socket, eventually, require_kcat};
use crate::program::{start, start_command};
use crate::programs::{Program, SERVER, produce_mib};
use crate::requests::groups::Member;
use crate::requests::{create_topic, delete_topics, init, list_offsets};
use crate::volume::Volume;

const RAFT_LOG: &str = "redrive-raft-log";

fn start_in(volume: &Volume, dir: &Path) -> (Process, SocketAddr) {
    let mut command = volume.command(SERVER);
    command.args(["--log-level=error", "--set=transaction.state.log.num.partitions=1", "--log-dir"]).arg(dir);
    let (process, [address, _]) = start_command(command);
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
    assert_eq!(socket.call(&delete_topics(&["orders"]), 5).responses[0].error_code, 0);
    let create = create_topic("later", 1, 1, ("retention.ms", "-1"));
    eventually("space for a topic", || socket.call(&create, 6).topics[0].error_code == 0);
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
    drop(process);

    let (_process, address) = start_in(&volume, dir.path());
    assert!(printed.contains("Disk error"), "{printed}");
    let mut socket = Socket::connect(address);
    assert_eq!(
        socket.call(&create_topic("wide", 1000, 1, ("retention.ms", "-1")), 6).topics[0].error_code,
        56
    );
    // Consumers still work.
    assert_eq!(socket.commit_offset(&Member::new("g").commit(0, 1), 9), 0);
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
    assert_eq!(Socket::connect(address).call(&list_offsets(-1), 7).topics[0].partitions[0].offset, 128);
    delete_and_write_again(address);
    eventually("a new reserve", || volume.run(dir.path(), "test -s redrive-reserve").is_ok());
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
    volume.fill(dir.path());
    volume.run(dir.path(), "truncate -s -512K filler").unwrap();
    let mut socket = Socket::connect(address);
    eventually("the refusal", || socket.call(&init("billing"), 5).error_code == 15);
    assert_eq!(socket.commit_offset(&Member::new("g").commit(0, 1), 9), 15);
    assert_eq!(consume(address), ["apples"]);
    assert_eq!(socket.call(&delete_topics(&["orders"]), 5).responses[0].error_code, 0);
}

/// After a failed sync, a file's pages stay in the cache and look clean. A hard link lets the test take them away later.
#[test]
#[ignore = "needs kcat; run by .ci/run external"]
fn frames_that_a_restart_found_only_in_the_page_cache_survive_a_remount() {
    require_kcat();
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let failed_file = root.path().join("failed");
    let written = || fs::read(dir.join(RAFT_LOG)).unwrap().iter().rposition(|byte| *byte != 0).unwrap() + 1;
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
    File::options().write(true).open(&failed_file).unwrap().write_all_at(&lost, durable as u64).unwrap();

    let (_process, [address, _]) = start(&dir);
    assert_eq!(consume(address), ["first", "second", "third"]);
}

/// The image is sparse, so its blocks of zeros cannot be written while the tmpfs below it is full. It has no journal,
/// which would turn the file system read-only.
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
        assert_eq!(Socket::connect(address).call(&delete_topics(&["padding"]), 5).responses[0].error_code, 0);
        volume.run(&dir, "rm -rf padding-*").unwrap();
        volume.run(root, "sync -f ext4 && fallocate --dig-holes image").unwrap();
        volume.fill(root);
        produce(address, &format!("unacknowledged {}", "x".repeat(20_000))).unwrap_err();
        assert_eq!(process.0.wait().unwrap().code(), Some(1));
        volume.run(root, "rm filler").unwrap();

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
