//! `mirror --topic` on mock brokers: transactions, and changes to a topic between and during runs.

use std::collections::BTreeMap;
use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;
use redrive_tests::logs::BatchSpec;
use serde_json::{Value, json};
use uuid::Uuid;

use super::mock::{Mock, Partition, Topic};
use super::session::Session;
use crate::common::{ABORT, COMMIT, Run, files, wait_for, write_file};
use crate::read_latest::batch;

const MIRROR: &str = "mirror @ --topic orders --out copy --format json";
const MANIFEST: &str = "copy/redrive-mirror-topics.json";

impl Partition {
    /// Appends one batch, in which `a=1` is a record and `a` a tombstone.
    fn write(&mut self, records: &str) {
        self.push(batch(self.end, None, records));
    }

    fn write_in_transaction(&mut self, producer_id: i64, records: &str) {
        self.push(batch(self.end, Some(producer_id), records));
    }

    fn push(&mut self, batch: BatchSpec) {
        self.end = batch.last_offset() + 1;
        self.batches.push(batch);
    }

    fn commit(&mut self, producer: i64) {
        self.push(BatchSpec::marker(self.end, producer, 0, COMMIT, 1));
    }

    fn abort(&mut self, producer: i64) {
        self.push(BatchSpec::marker(self.end, producer, 0, ABORT, 1));
    }

    /// Removes the batches at these offsets, as the cleaner does.
    fn compact(&mut self, offsets: &[i64]) {
        self.batches.retain(|batch| !offsets.contains(&batch.base_offset));
    }
}

fn topic(id: u128, records: &[&str]) -> Topic {
    let mut partition = Partition::default();
    records.iter().for_each(|records| partition.write(records));
    Topic { id: Uuid::from_u128(id), partitions: vec![partition] }
}

/// A cluster whose topic `orders` has one partition with these batches.
fn start(records: &[&str]) -> (Mock, Session) {
    let (mock, session) = Mock::start();
    mock.state().delete_retention_ms = Some("86400000");
    mock.state().topics.insert("orders".to_owned(), topic(1, records));
    (mock, session)
}

/// Like [`start`], with a complete mirror in `copy`.
fn mirrored(records: &[&str]) -> (Mock, Session) {
    let (mock, session) = start(records);
    session.run(MIRROR).expect(0);
    (mock, session)
}

/// Reads or changes the partitions of `orders`.
fn with_orders<T>(mock: &Mock, action: impl FnOnce(&mut Vec<Partition>) -> T) -> T {
    action(&mut mock.state().topics.get_mut("orders").unwrap().partitions)
}

/// The records of a read, as `a=1 b=2`.
fn records(run: &Run) -> String {
    let text = |field: &Value| String::from_utf8(STANDARD.decode(field.as_str()?).unwrap()).ok();
    let record = |line: &Value| match text(&line["value"]) {
        Some(value) => format!("{}={value}", text(&line["key"]).unwrap()),
        None => text(&line["key"]).unwrap(),
    };
    run.lines().iter().map(record).collect::<Vec<_>>().join(" ")
}

fn read(session: &Session, options: &str) -> String {
    records(&session.run(&format!("read copy {options} --format ndjson")).expect(0))
}

fn committed(session: &Session) -> String {
    read(session, "orders-0 --isolation read-committed")
}

fn latest(session: &Session) -> String {
    read(session, "--topic orders --latest --isolation read-committed")
}

#[test]
fn a_second_read_of_a_mirror_scans_only_the_tail() {
    let (mock, session) = start(&["a=1 b=1", "c=1"]);
    let scanned = |isolation: &str| {
        let line = format!("read copy orders-0 --latest --summary --isolation {isolation} --format json");
        session.run(&line).expect(0).json()["summary"]["scannedBytes"].as_u64().unwrap() as usize
    };
    let bytes_from = |offset| with_orders(&mock, |partitions| partitions[0].bytes_from(offset).len());

    session.run(MIRROR).expect(0);
    for isolation in ["read-committed", "read-uncommitted"] {
        assert_eq!(scanned(isolation), bytes_from(0));
        assert_eq!(scanned(isolation), 0);
    }

    with_orders(&mock, |partitions| {
        partitions[0].write("a=2 b");
        partitions[0].write_in_transaction(7, "c=aborted");
        partitions[0].abort(7);
    });
    session.run(MIRROR).expect(0);
    for isolation in ["read-committed", "read-uncommitted"] {
        assert_eq!(scanned(isolation), bytes_from(3));
    }
    assert_eq!(latest(&session), "c=1 a=2");
    assert_eq!(read(&session, "orders-0 --latest --isolation read-uncommitted"), "a=2 c=aborted");
    assert!(!session.run("verify copy").expect(0).text().contains("checkpoint-uncommitted"));

    // A damaged checkpoint is only a lost cache.
    let checkpoint = session.path("copy/orders-0/redrive-table-checkpoint");
    let mut bytes = fs::read(&checkpoint).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    write_file(&checkpoint, bytes);
    assert_eq!(latest(&session), "c=1 a=2");

    // With a broker's identity file, the directory is no longer ours to write to.
    fs::remove_file(&checkpoint).unwrap();
    session.write("copy/meta.properties", "version=1\nnode.id=1\ncluster.id=mock\n");
    assert_eq!(latest(&session), "c=1 a=2");
    assert!(!checkpoint.exists());
}

#[test]
fn a_checkpoint_is_not_used_for_a_partition_that_was_copied_again() {
    let (mock, session) = mirrored(&["a=1", "b=1", "c=1"]);
    assert_eq!(latest(&session), "a=1 b=1 c=1");

    // The new copy has the same size and the same last batch.
    mock.state().topics.insert("orders".to_owned(), topic(1, &["a=1", "a=2", "c=1"]));
    session.write("copy/orders-0/00000000000000000000.log", "");
    session.says(MIRROR, 0, "the local copy has lost records");
    assert_eq!(latest(&session), "a=2 c=1");
}

#[test]
fn a_mirror_states_the_number_of_partitions() {
    let (mock, session) = start(&["a=1"]);
    with_orders(&mock, |partitions| partitions.push(Partition::default()));
    session.run(MIRROR).expect(0);
    assert_eq!(session.run("read copy --topic orders --latest").expect(0).stderr, "");
    fs::remove_dir_all(session.path("copy/orders-1")).unwrap();
    session.says("read copy --topic orders --latest", 3, "lacks 1 partition of orders (1)");
}

#[test]
fn aborted_and_open_transactions_stay_hidden_across_runs() {
    let (mock, session) = start(&["a=1 b=1"]);
    with_orders(&mock, |partitions| {
        partitions[0].write_in_transaction(7, "a=aborted");
        partitions[0].abort(7);
        partitions[0].write_in_transaction(8, "b=open");
        partitions[0].write_in_transaction(9, "c=1");
    });
    assert_eq!(session.run(MIRROR).expect(0).stderr, "");
    assert_eq!(committed(&session), "a=1 b=1");
    assert_eq!(read(&session, "orders-0"), "a=1 b=1 a=aborted b=open c=1");
    assert!(!session.path("copy/__transaction_state-0").exists());

    let tail = with_orders(&mock, |partitions| {
        partitions[0].abort(8);
        partitions[0].commit(9);
        partitions[0].bytes_from(6).len()
    });
    // The topic need not be named again.
    let json = session.run("mirror @ --out copy --format json").expect(0).json();
    assert_eq!(json["fetchedBytes"], tail);
    assert_eq!(json["partitions"][0]["topic"], "orders");
    assert_eq!(committed(&session), "a=1 b=1 c=1");
    session.run("verify copy").expect(0).prints("is a mirror");
    session.says("find-hanging copy", 3, "copies of different moments");
}

#[test]
fn a_tombstone_or_marker_that_expired_between_runs_leaves_no_stale_key() {
    let (mock, session) = start(&["gone=1", "kept=1"]);
    with_orders(&mock, |partitions| partitions[0].write_in_transaction(7, "kept=aborted"));
    session.run(MIRROR).expect(0);

    // A manifest in version 1, from long ago.
    let fixture = redrive_tests::corpus::fixtures().join("redrive-mirror-topics-v1.json");
    fs::copy(fixture, session.path(MANIFEST)).unwrap();
    assert_eq!(latest(&session), "gone=1 kept=1");

    // The cleaner removes `gone` with its tombstone, and the aborted record with its marker.
    with_orders(&mock, |partitions| {
        partitions[0].write("gone");
        partitions[0].abort(7);
        partitions[0].write_in_transaction(7, "new=1");
        partitions[0].commit(7);
        partitions[0].compact(&[0, 2, 3, 4]);
    });
    session.says(MIRROR, 0, "orders-0 again: the cleaner may have removed tombstones");
    assert_eq!(committed(&session), "kept=1 new=1");
    assert_eq!(latest(&session), "kept=1 new=1");
}

#[test]
fn with_an_unknown_tombstone_retention_a_gap_between_runs_is_never_trusted() {
    let (mock, session) = start(&["gone=1", "kept=1"]);
    mock.state().delete_retention_ms = None;
    session.says(MIRROR, 0, "cannot read delete.retention.ms of orders");

    with_orders(&mock, |partitions| partitions[0].write("new=1"));
    assert!(!session.run(MIRROR).expect(0).stderr.contains("orders-0 again"));
    assert_eq!(latest(&session), "gone=1 kept=1 new=1");

    with_orders(&mock, |partitions| {
        partitions[0].write("gone");
        partitions[0].write("new=2");
        partitions[0].compact(&[0, 3]);
    });
    session.says(MIRROR, 0, "orders-0 again: the cleaner may have removed tombstones");
    assert_eq!(latest(&session), "kept=1 new=2");
}

#[test]
fn compaction_soon_after_a_run_costs_only_the_tail_and_is_recorded() {
    let (mock, session) = mirrored(&["a=1", "b=1"]);

    let tail = with_orders(&mock, |partitions| {
        ["a=2", "a=3", "b"].into_iter().for_each(|record| partitions[0].write(record));
        partitions[0].compact(&[0, 1, 2]);
        partitions[0].bytes_from(2).len()
    });

    let run = session.run(MIRROR).expect(0);
    run.warns("orders-0: offsets 2 to 2 were compacted between two runs");
    let missed = json!({"fromOffset": 2, "toOffset": 3, "cause": "between-runs"});
    assert_eq!(run.json()["partitions"][0]["missed"], missed);
    assert_eq!(run.json()["partitions"][0]["coverage"]["gaps"][0]["reason"], "missed-by-mirror");
    assert_eq!(run.json()["fetchedBytes"], tail);
    assert_eq!(committed(&session), "a=1 b=1 a=3 b");
    assert_eq!(latest(&session), "a=3");
}

#[test]
fn missed_offsets_are_remembered_until_they_are_deleted() {
    let (mock, session) = mirrored(&["a=1", "b=1", "c=1"]);

    // This manifest says that the mirror has missed offset 1.
    let fixture = redrive_tests::corpus::fixtures().join("redrive-mirror-topics-v1-missed.json");
    fs::copy(fixture, session.path(MANIFEST)).unwrap();
    session.says(MIRROR, 0, "offsets 1 to 1 were compacted between two runs");

    with_orders(&mock, |partitions| partitions[0].start = 2);
    assert_eq!(session.run(MIRROR).expect(0).stderr, "");
}

#[test]
fn a_declared_retention_settles_the_missed_offsets() {
    for (retention_ms, is_copied_again) in [(86_400_000, false), (60_000, true)] {
        let (_mock, session) = mirrored(&["a=1", "b=1", "c=1"]);
        let fixture = redrive_tests::corpus::fixtures().join("redrive-mirror-topics-v1-missed.json");
        fs::copy(fixture, session.path(MANIFEST)).unwrap();
        let run = session.run(&format!("{MIRROR} --delete-retention-ms {retention_ms}")).expect(0);
        assert_eq!(run.json()["partitions"][0]["missed"], Value::Null);
        assert_eq!(run.stderr.contains("orders-0 again"), is_copied_again);
    }
}

#[test]
fn a_retention_that_was_raised_between_runs_leaves_no_stale_key() {
    let (mock, session) = start(&["gone=1", "kept=1"]);
    mock.state().delete_retention_ms = Some("1");
    session.run(MIRROR).expect(0);

    mock.state().delete_retention_ms = Some("86400000");
    with_orders(&mock, |partitions| {
        partitions[0].write("gone");
        partitions[0].write("new=1");
        partitions[0].compact(&[0, 2]);
    });

    let json = session.run(MIRROR).expect(0).json();
    assert_eq!(latest(&session), "kept=1 new=1");
    assert_eq!(json["partitions"][0]["deleteRetentionMs"], 86_400_000);
}

/// Tombstones expire at once, and a copy needs several fetches. Offset 30 is a gap, and 31 the tombstone of `gone`.
fn start_without_retention() -> (Mock, Session) {
    let (mock, session) = start(&[&["gone=1"][..], &["a=1"; 30], &["gone", "a=2"]].concat());
    mock.state().delete_retention_ms = Some("0");
    with_orders(&mock, |partitions| partitions[0].compact(&[30]));
    (mock, session)
}

#[test]
fn an_idle_topic_without_tombstone_retention_is_confirmed_by_a_second_copy() {
    let (_mock, session) = start_without_retention();
    let run = session.run(MIRROR).expect(0);
    assert_eq!(run.stderr.matches("orders-0 again").count(), 1, "{}", run.stderr);
    assert_eq!(run.json()["partitions"][0]["missed"], Value::Null);
    assert_eq!(latest(&session), "a=2");
}

#[test]
fn a_tombstone_that_expires_during_the_second_copy_leaves_no_stale_key() {
    let (mock, session) = start_without_retention();
    let run = copy_while_compacting(&mock, &session, &[&[], &[0, 31]]).expect(0);
    assert_eq!(run.json()["partitions"][0]["missed"], Value::Null);
    assert_eq!(latest(&session), "a=2");
}

#[test]
fn a_topic_that_is_compacted_during_every_copy_fails_and_keeps_its_missed_offsets() {
    let (mock, session) = start_without_retention();
    let run = copy_while_compacting(&mock, &session, &[&[29], &[28], &[27], &[26]]).expect(3);
    let missed = json!({"fromOffset": 26, "toOffset": 31, "cause": "during-copy"});
    let manifest: Value = serde_json::from_str(&session.read(MANIFEST)).unwrap();
    assert_eq!(manifest["topics"]["orders"]["partitions"][0]["missed"], missed);
    run.warns("a deleted key may remain; raise delete.retention.ms");
    assert_eq!(session.run(MIRROR).expect(0).json()["partitions"][0]["missed"], Value::Null);
}

/// Removes the next of these sets of offsets in the middle of each copy.
fn copy_while_compacting(mock: &Mock, session: &Session, passes: &[&[i64]]) -> Run {
    // Each stop is before the last one, so that only the next copy reaches it.
    with_orders(mock, |partitions| partitions[0].stops_at = Some(20));
    let running = session.spawn(MIRROR);
    for (index, offsets) in passes.iter().enumerate() {
        let prefix = with_orders(mock, |partitions| partitions[0].bytes_from(0));
        let segment = session.path("copy/orders-0/00000000000000000000.log");
        wait_for("the stop", || fs::read(&segment).is_ok_and(|bytes| bytes == prefix));
        with_orders(mock, |partitions| {
            partitions[0].compact(offsets);
            partitions[0].stops_at = (index + 1 < passes.len()).then_some(19 - index as i64);
        });
    }
    running.finish()
}

#[test]
fn an_empty_read_from_remote_storage_is_not_taken_for_a_compacted_tail() {
    // Only version 8 shows where the local log starts.
    for version in [7, 8] {
        let (mock, session) = start(&["a=1", "b=1", "c=1"]);
        mock.state().newest_version = Some((ApiKey::ListOffsets, version));
        with_orders(&mock, |partitions| {
            partitions[0].local_start = 3;
            partitions[0].withholds_from = Some(1);
        });
        session.says(MIRROR, 3, "remote.fetch.max.wait.ms");
        session.says("read copy --topic orders --latest", 3, "incomplete mirror");

        let running = session.spawn(MIRROR);
        mock.wait_for_requests(0, ApiKey::Fetch);
        with_orders(&mock, |partitions| partitions[0].withholds_from = None);
        running.finish().expect(0);
        assert_eq!(latest(&session), "a=1 b=1 c=1");
    }
}

#[test]
fn an_older_broker_shows_a_compacted_tail_by_the_cleanup_policy() {
    let (mock, session) = start(&["a=1", "b"]);
    mock.state().newest_version = Some((ApiKey::ListOffsets, 7));
    mock.state().settings.push(("cleanup.policy", "compact"));
    with_orders(&mock, |partitions| partitions[0].compact(&[1]));
    assert_eq!(session.run(MIRROR).expect(0).json()["partitions"][0]["emptyUntil"], 2);
}

#[test]
fn the_topics_of_one_leader_share_a_connection() {
    let (mock, session) = start(&["a=1"]);
    let names: Vec<_> = (2..14).map(|id| format!("t{id}")).collect();
    mock.state()
        .topics
        .extend(names.iter().zip(2..).map(|(name, id)| (name.clone(), topic(id, &["a=1"; 20]))));
    session.run(&format!("mirror @ --out copy --topic {}", names.join(","))).expect(0);
    assert_eq!(mock.requests(0, ApiKey::ApiVersions), 1);
    assert_eq!(read(&session, "t13-0"), ["a=1"; 20].join(" "));
}

#[test]
fn deleted_records_are_hidden_also_inside_a_batch() {
    let (mock, session) = start(&["a=1 b=1 c=1", "d=1 e=1"]);
    for (start, expected) in [(1, "b=1 c=1 d=1 e=1"), (4, "e=1"), (5, "")] {
        with_orders(&mock, |partitions| partitions[0].start = start);
        assert_eq!(session.run(MIRROR).expect(0).stderr, "");
        assert_eq!(committed(&session), expected);
        assert_eq!(latest(&session), expected);
    }

    with_orders(&mock, |partitions| {
        partitions[0].write("f=1 g=1");
        partitions[0].start = 6;
    });
    session.says(MIRROR, 0, "has deleted records before they were copied");
    assert_eq!(committed(&session), "g=1");
}

#[test]
fn segments_that_the_topics_retention_has_expired_get_no_backup() {
    const FOR_AGES: &str = "9000000000000";
    // The topic's cleanup.policy, retention.ms and retention.bytes, whether the mirror follows, and whether it keeps a backup.
    for (settings, follows, is_kept) in [
        (&["delete", "1000", "-1"][..], false, false),
        (&["compact,delete", FOR_AGES, "1000"], false, false),
        (&["delete", FOR_AGES, "-1"], true, true),
        (&["delete", "-1", "-1"], false, true),
        (&["compact", "1000", "1000"], false, true),
        (&[], true, false),
    ] {
        let (mock, session) = mirrored(&["a=1", "b=1"]);
        // Rolls the copy's log.
        session.write("copy/orders-0/00000000000000000002.log", "");
        let names = ["cleanup.policy", "retention.ms", "retention.bytes"];
        mock.state().settings = names.into_iter().zip(settings.iter().copied()).collect();
        with_orders(&mock, |partitions| {
            partitions[0].write("c=1");
            partitions[0].start = 2;
        });

        if follows {
            let mut following = session.spawn(&format!("{MIRROR} --follow"));
            following.wait_for("caught up");
            following.stop(Signal::SIGTERM).expect(0);
        } else {
            session.run(MIRROR).expect(0);
        }
        assert!(!session.path("copy/orders-0/00000000000000000000.log").exists(), "{settings:?}");
        assert_eq!(session.path("copy.redrive-backup.1").exists(), is_kept, "{settings:?}");
    }
}

#[test]
fn segments_below_the_log_start_offset_move_to_a_backup_and_old_ones_stay() {
    let (mock, session) = mirrored(&["a=1", "b=1"]);
    let segment = |offset: i64| session.path(&format!("copy/orders-0/{offset:020}.log"));

    // Rolls the copy's log.
    write_file(segment(2), "");
    with_orders(&mock, |partitions| partitions[0].write("c=1"));
    session.run(MIRROR).expect(0);
    assert_eq!(committed(&session), "a=1 b=1 c=1");

    with_orders(&mock, |partitions| partitions[0].start = 2);
    session.says(MIRROR, 0, "backup of the records to remove from orders-0");
    assert_eq!(committed(&session), "c=1");
    assert!(!segment(0).exists());
    assert_eq!(
        records(&session.run("read copy.redrive-backup.1 orders-0 --format ndjson").expect(0)),
        "a=1 b=1"
    );
    assert_eq!(session.run(MIRROR).expect(0).stderr, "");
}

#[test]
fn added_partitions_and_topics_are_copied() {
    let (mock, session) = start(&["a=1"]);
    let add_partition = |record: &str| {
        with_orders(&mock, |partitions| {
            let mut partition = Partition { leader: 1, ..Partition::default() };
            partition.write(record);
            partitions.push(partition);
        });
    };

    session.run(MIRROR).expect(0);
    add_partition("b=1");
    let longest = "t".repeat(249);
    mock.state().topics.insert(longest.clone(), topic(2, &["t=1"]));
    session.run(&format!("mirror @ --topic {longest} --out copy")).expect(0);
    assert_eq!(read(&session, "orders-1"), "b=1");
    assert_eq!(read(&session, &format!("{longest}-0")), "t=1");

    let mut running = session.spawn("mirror @ --out copy --follow");
    running.wait_for("caught up");
    add_partition("c=1");
    // An election makes the mirror ask for metadata before that is due.
    with_orders(&mock, |partitions| partitions[0].elect(1));
    wait_for("the new partition", || session.run("read copy orders-2").text().contains("\"c\": \"1\""));
    assert!(running.stop(Signal::SIGTERM).expect(0).text().starts_with("mirrored 4 partitions"));
    assert_eq!(read(&session, &format!("{longest}-0")), "t=1");
}

#[test]
fn a_topic_that_was_deleted_or_created_again_leaves_the_copy_unchanged() {
    let (mock, session) = mirrored(&["a=1"]);
    let before = files(&session.path("copy"));

    mock.state().topics.clear();
    session.says(MIRROR, 3, "the cluster has no topic orders");
    mock.state().topics.insert("orders".to_owned(), topic(2, &["x=1", "y=1"]));
    session.says(MIRROR, 3, "orders was deleted and created again; choose another --out");
    assert_eq!(files(&session.path("copy")), before);
}

#[test]
fn a_topic_that_is_created_again_during_a_run_is_never_mixed_with_the_old_one() {
    for fetches_by_name in [false, true] {
        let (mock, session) = start(&["a=1"]);
        // After a redirect, the mirror uses an old version of Fetch, which has no topic ids.
        mock.state().redirects = fetches_by_name;
        let mut running = session.spawn("mirror @ --topic orders --out copy --follow");
        running.wait_for("caught up");
        mock.wait_for_requests(0, ApiKey::Fetch);

        mock.state().topics.insert("orders".to_owned(), topic(2, &["x=1", "y=1"]));
        running.finish().expect(3).warns("deleted and created again");
        let run = session.run("read copy orders-0 --format ndjson");
        // By name, the new topic's second record may have been appended before the metadata showed the new id.
        if !(fetches_by_name && run.stderr.contains("incomplete mirror")) {
            assert_eq!(records(&run.expect(0)), "a=1");
        }
    }
}

#[test]
fn an_unfinished_copy_of_a_topic_is_refused() {
    let (mock, session) = start(&["a=1", "a=2"]);
    with_orders(&mock, |partitions| partitions[0].stops_at = Some(1));
    session.says(&format!("{MIRROR} --timeout 0s"), 3, "cannot copy orders-0");
    for line in ["read copy orders-0", "read copy/orders-0"] {
        session.says(line, 3, "partition 0 of orders is not fully copied");
    }
}

#[test]
fn invalid_names_and_manifests_are_refused_without_a_change() {
    let (_mock, session) = start(&["a=1"]);
    for name in ["../x", "..", "a\x1b[2Jb", "é", "a,", &"t".repeat(250)] {
        let run = session.run(&format!("mirror @ --out copy --topic {name}")).expect(2);
        assert!(run.stderr.contains("1 to 249 ASCII letters") && !run.stderr.contains('\x1b'), "{run:?}");
    }

    session.says("mirror @ --out copy --topic order", 3, "the cluster has no topic order; check the name");
    for options in ["--topic orders --coordinator both", "--topic orders,__transaction_state"] {
        session.says(&format!("mirror @ --out copy {options}"), 2, "one mirror cannot have both");
    }
    assert!(!session.path("copy").exists());

    session.run(MIRROR).expect(0);
    let manifest = session.read(MANIFEST);
    let edits = BTreeMap::from([
        ("version 2 is not supported", r#"{"version":2}"#.to_owned()),
        ("it cannot have the topic ../\\u{1b}", manifest.replace("orders", "../\\u001b")),
        ("not numbered from 0", manifest.replace("\"partition\":0", "\"partition\":-1")),
    ]);
    for (message, text) in edits {
        session.write(MANIFEST, text);
        let before = files(&session.path(""));
        session.says(MIRROR, 3, message);
        session.says("read copy orders-0", 3, message);
        assert_eq!(files(&session.path("")), before);
    }
}
