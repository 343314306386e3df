//! A replay of a broker's directories is whole, or it fails. The `store` suite has the journal and the Raft log.

use std::sync::Arc;

use redrive::Error;
use redrive::replay::{Cancel, Observer, Replay, ReplayedPartition};
use redrive::testing::MemoryStorage;

const TOPICS: [&str; 2] = ["__transaction_state", "__consumer_offsets"];

/// Adds a log directory with empty partitions of both topics. Each checkpoint has these partitions and offsets.
fn add_directory(
    storage: &MemoryStorage,
    root: &str,
    partitions: &[i32],
    recovery_points: &[(i32, i64)],
    high_watermarks: &[(i32, i64)],
) {
    for topic in TOPICS {
        for number in partitions {
            storage.write(format!("{root}/{topic}-{number}/{:020}.log", 0), Vec::new());
        }
    }
    for (name, entries) in [("recovery-point", recovery_points), ("replication", high_watermarks)] {
        let lines = TOPICS.iter().flat_map(|topic| {
            entries.iter().map(move |(number, offset)| format!("{topic} {number} {offset}\n"))
        });
        let text = format!("0\n{}\n{}", 2 * entries.len(), String::from_iter(lines));
        storage.write(format!("{root}/{name}-offset-checkpoint"), text.into_bytes());
    }
}

/// The partitions for which a load of either topic is refused. A partial load must agree with it.
#[track_caller]
fn refused(replay: &Replay) -> Vec<i32> {
    let numbers = |result: Result<(), Error>| match result {
        Ok(()) => Vec::new(),
        Err(Error::Refused { partitions, .. }) => partitions.iter().map(|name| name.partition).collect(),
        Err(error) => panic!("{error}"),
    };
    let refused = numbers(replay.run().map(drop));
    assert_eq!(numbers(replay.run_offsets().map(drop)), refused);

    let partial = replay.clone().skip_refused();
    let loaded = partial.run().expect("a partial load");
    assert_eq!(loaded.is_complete(), refused.is_empty());
    assert_eq!(loaded.get("unknown").is_ok(), refused.is_empty());
    assert_eq!(partial.run_offsets().expect("a partial load").is_complete(), refused.is_empty());
    refused
}

#[test]
fn a_partition_is_absent_only_if_the_checkpoints_show_that_it_had_records() {
    type Entries = &'static [(i32, i64)];
    let cases: [(&str, Entries, Entries, &[i32]); 5] = [
        ("A broker has only its share.", &[(1, 0), (4, 0)], &[], &[]),
        ("Flushed records are gone.", &[(2, 7), (9, 1)], &[], &[2, 9]),
        ("Replicated records are gone.", &[(2, 0)], &[(2, 7)], &[2]),
        ("A deletion has lowered both offsets.", &[(2, 0)], &[(2, 0)], &[]),
        ("Kafka has left the high watermark of a moved partition.", &[], &[(2, 7)], &[]),
    ];
    for (case, recovery_points, high_watermarks, expected) in cases {
        let storage = MemoryStorage::new();
        add_directory(&storage, "/a", &[1, 4], recovery_points, high_watermarks);
        assert_eq!(refused(&Replay::open(Arc::new(storage), ["/a"]).unwrap()), expected, "{case}");
    }
}

#[test]
fn an_absent_partition_does_not_count_if_it_is_not_wanted_or_another_directory_has_it() {
    let storage = MemoryStorage::new();
    add_directory(&storage, "/a", &[1], &[(2, 7)], &[]);
    add_directory(&storage, "/b", &[2], &[], &[]);
    let open = |paths: &[&str]| Replay::open(Arc::new(storage.clone()), paths).unwrap();

    assert_eq!(refused(&open(&["/a"])), [2]);
    assert_eq!(refused(&open(&["/a"]).partitions([1])), [0; 0]);
    assert_eq!(refused(&open(&["/a", "/b"])), [0; 0]);
    assert!(open(&["/a/__transaction_state-1"]).run().is_ok());
}

#[test]
fn a_corrupt_partition_fails_the_load_with_its_cause() {
    struct Keeper(Vec<Arc<ReplayedPartition>>);
    impl Observer for Keeper {
        fn partition(&mut self, outcome: &Arc<ReplayedPartition>) {
            self.0.push(Arc::clone(outcome));
        }
    }

    let storage = MemoryStorage::new();
    add_directory(&storage, "/a", &[0, 1], &[], &[]);
    storage.write("/a/.kafka_cleanshutdown", Vec::new());
    for topic in TOPICS {
        storage.write(format!("/a/{topic}-1/{:020}.log", 0), vec![0xff; 100]);
    }
    let replay = Replay::open(Arc::new(storage), ["/a"]).unwrap();
    assert_eq!(refused(&replay), [1]);

    let error = replay.run().unwrap_err();
    assert!(error.to_string().contains("skip_refused"), "{error}");
    let Error::Refused { cause, .. } = error else { panic!("{error}") };
    assert!(matches!(*cause, Error::Corrupt(_)), "{cause}");

    // An observer that keeps the outcome does not hide the cause.
    let error = replay.run_with(&mut Keeper(Vec::new()), &Cancel::new()).unwrap_err();
    assert!(error.to_string().contains(&cause.to_string()), "{error}");
}
