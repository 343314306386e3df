//! Directories written by a released server must always open. See `tests/fixtures/released-*/README.md`.

use std::fs;
use std::process::Command;

use redrive_wire::{Client, Producer, Protocol};

use crate::harness::{Socket, eventually};
use crate::program::{start, stop_and_verify};
use crate::requests::describe;

/// In every fixture, "billing" and "shipping" have committed, with producer epochs 3 and 1. Partitions 0 and 1 of
/// "orders" hold "apples" and "plums", and partition 0 also holds "crates".
#[test]
fn a_released_directory_is_served_with_its_records_and_transactions() {
    // The killed node truncates its partitions to its last snapshot, so "crates" comes from the Raft log.
    for name in [
        "released-56e8cf9/server-clean",
        "released-56e8cf9/server-killed",
        "released-26bd1c9d/server-clean",
        "released-26bd1c9d/server-killed",
        "released-9874f63e/server-clean",
        "released-9874f63e/server-killed",
    ] {
        let fixture = redrive_tests::corpus::fixtures().join(name);
        let dir = tempfile::tempdir().unwrap();
        assert!(Command::new("cp").arg("-rT").arg(fixture).arg(dir.path()).status().unwrap().success());
        let config = || fs::read_to_string(dir.path().join("redrive-store.conf")).unwrap();
        let stored = config();

        // A new producer can commit.
        let (process, [address, _]) = start(dir.path());
        let mut producer = Producer::init(Client::new(&[address]), "new", Protocol::V2).unwrap();
        producer.send("orders", &[1], b"figs").unwrap();
        producer.end(true).unwrap();

        // The stored transactions keep their state, and their producer ids are not reused.
        for (id, producer_epoch) in [("billing", 3), ("shipping", 1)] {
            let found = Socket::connect(address).call(&describe(id), 0).transaction_states.remove(0);
            assert_eq!(
                (&*found.transaction_state, found.producer_epoch),
                ("CompleteCommit", producer_epoch),
                "{name}: {id}"
            );
            assert!(found.producer_id.0 < producer.producer_id(), "{name}: a producer id was reused");
        }

        // Old and new records are readable.
        let read = |partition| Client::new(&[address]).read_committed("orders", partition).unwrap();
        assert_eq!(read(0), ["apples", "plums", "crates"], "{name}");
        eventually("the commit marker", || read(1) == ["apples", "plums", "figs"]);

        // The directory is intact, and keeps every stored setting.
        stop_and_verify(process, dir.path());
        for line in stored.lines() {
            assert!(config().lines().any(|kept| kept == line), "{name}: {line} was lost");
        }
    }
}
