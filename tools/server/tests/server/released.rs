//! Directories written by a released server must always open. See `tests/fixtures/released-56e8cf9/README.md`.

use std::fs;
use std::process::Command;

use redrive_wire::{Client, Producer, Protocol};

use crate::harness::{Socket, eventually};
use crate::program::{start, stop_and_verify};
use crate::requests::describe;

#[test]
fn a_released_directory_is_served_with_its_records_and_transactions() {
    // The killed node truncates its partitions to its last snapshot, so "crates" comes from the Raft log.
    for name in ["server-clean", "server-killed"] {
        let (fixture, dir) =
            (redrive_tests::corpus::fixtures().join("released-56e8cf9"), tempfile::tempdir().unwrap());
        assert!(
            Command::new("cp").arg("-rT").arg(fixture.join(name)).arg(dir.path()).status().unwrap().success()
        );
        let config = || fs::read_to_string(dir.path().join("redrive-store.conf")).unwrap();
        let stored = config();

        let (process, [address, _]) = start(dir.path());
        let mut producer = Producer::init(Client::new(&[address]), "new", Protocol::V2).unwrap();
        producer.send("orders", &[1], b"figs").unwrap();
        producer.end(true).unwrap();
        for (id, producer_epoch) in [("billing", 3), ("shipping", 1)] {
            let found = Socket::connect(address).call(&describe(id), 0).transaction_states.remove(0);
            assert_eq!(
                (&*found.transaction_state, found.producer_epoch),
                ("CompleteCommit", producer_epoch),
                "{name}: {id}"
            );
            assert!(found.producer_id.0 < producer.producer_id(), "{name}: a producer id was reused");
        }
        let read = |partition| Client::new(&[address]).read_committed("orders", partition).unwrap();
        assert_eq!(read(0), ["apples", "plums", "crates"], "{name}");
        eventually("the commit marker", || read(1) == ["apples", "plums", "figs"]);
        stop_and_verify(process, dir.path());
        for line in stored.lines() {
            assert!(config().lines().any(|kept| kept == line), "{name}: {line} was lost");
        }
    }
}
