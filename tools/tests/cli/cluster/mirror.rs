//! `mirror` on the transaction log of mock brokers: copying, resuming, and copying a partition again.
//!
//! The counts of ids start from the 40 of [`Mock::start`]: one at each of the offsets 0 to 19 of two partitions.

use std::fs;

use kafka_protocol::messages::ApiKey;
use nix::sys::signal::Signal;

use super::mock::{Mock, Partition};
use super::session::{Session, jaas};
use crate::common::{COMPLETE_COMMIT, ONGOING, edit_file, files, wait_for, write_file};

const MIRROR: &str = "mirror @ --out copy --format json";
const SEGMENT: &str = "copy/__transaction_state-0/00000000000000000000.log";

/// Whether the copy of each partition has exactly the bytes that its leader serves.
fn is_identical(mock: &Mock, session: &Session) -> bool {
    mock.state().transaction_log.iter().zip(0..).all(|(partition, index)| {
        let path = session.path(&format!("copy/__transaction_state-{index}/{:020}.log", partition.start));
        fs::read(path).is_ok_and(|bytes| bytes == partition.bytes_from(partition.start))
    })
}

/// Starts the brokers, and makes a complete mirror in `copy`.
fn mirrored() -> (Mock, Session) {
    let (mock, session) = Mock::start();
    assert_eq!(session.run(MIRROR).expect(0).stderr, "");
    assert!(is_identical(&mock, &session));
    (mock, session)
}

fn ids(session: &Session) -> usize {
    session.run("list copy --format ndjson").expect(0).lines().len()
}

/// Leaves the log as it is once the cleaner has removed the first id and its tombstone.
fn expire_first_id(partition: &mut Partition) {
    partition.batches.remove(0);
    partition.end += 1;
}

#[test]
fn a_second_run_fetches_only_new_batches() {
    let (mock, session) = mirrored();
    assert_eq!(ids(&session), 40);

    mock.state().transaction_log[1].elect(0);
    mock.state().transaction_log[1].append("id-1-3", None);
    mock.state().throttled_fetches = 2;

    let json = session.run(MIRROR).expect(0).json();
    assert_eq!(json["fetchedBytes"], mock.state().transaction_log[1].bytes_from(20).len());
    assert_eq!([&json["partitions"][1]["leader"], &json["partitions"][1]["endOffset"]], [0, 21]);
    assert!(is_identical(&mock, &session));
    assert_eq!(ids(&session), 39);
}

#[test]
fn a_leader_that_names_a_preferred_read_replica_is_copied_whole() {
    let (mock, session) = Mock::start();
    mock.state().redirects = true;
    assert_eq!(session.run(MIRROR).expect(0).stderr, "");
    assert_eq!(ids(&session), 40);

    let mut running = session.spawn("mirror @ --out copy --follow");
    running.wait_for("caught up");
    mock.state().transaction_log[0].elect(1);
    mock.state().transaction_log[0].append("new", Some(ONGOING));
    wait_for("the new record", || is_identical(&mock, &session));
    assert!(!running.stop(Signal::SIGTERM).expect(0).stderr.contains("again"));
    assert_eq!(ids(&session), 41);
}

#[test]
fn an_empty_response_before_the_last_record_leaves_the_mirror_incomplete() {
    for (withholds_from, high_watermark) in [(Some(0), None), (Some(19), None), (None, Some(12))] {
        let (mock, session) = Mock::start();
        mock.state().transaction_log[0].withholds_from = withholds_from;
        mock.state().transaction_log[0].high_watermark = high_watermark;
        session.says("mirror @ --out copy --timeout 0s", 3, "broker 0 returns no records at offset");
        session.says("list copy", 3, "incomplete mirror");

        mock.state().transaction_log[0].withholds_from = None;
        mock.state().transaction_log[0].high_watermark = None;
        session.run(MIRROR).expect(0);
        assert_eq!(ids(&session), 40);
    }
}

#[test]
fn a_compacted_tail_completes_the_mirror() {
    for (kept, redirects) in [(0, false), (15, false), (15, true)] {
        let (mock, session) = Mock::start();
        mock.state().transaction_log[0].batches.truncate(kept);
        mock.state().transaction_log[1].elect(0);
        mock.state().redirects = redirects;
        mock.state().throttled_fetches = 3;
        assert_eq!(session.run(MIRROR).expect(0).stderr, "");
        assert_eq!(ids(&session), 20 + kept);
    }
}

#[test]
fn a_key_whose_record_is_replaced_during_the_copy_is_not_missed() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].stops_at = Some(2);
    let mirror = session.spawn(MIRROR);
    mock.wait_for_requests(0, ApiKey::Fetch);

    let mut state = mock.state();
    let partition = &mut state.transaction_log[0];
    // The new record is several fetches beyond the offset that the mirror set out to reach.
    for _ in 0..40 {
        partition.append("id-0-0", Some(COMPLETE_COMMIT));
    }
    partition.append("id-0-5", Some(COMPLETE_COMMIT));
    partition.batches.remove(5);
    partition.stops_at = None;
    drop(state);

    mirror.finish().expect(0);
    assert_eq!(ids(&session), 40);
}

#[test]
fn an_unreachable_leader_is_named_with_its_advertised_address() {
    let (mock, session) = Mock::start();
    // The local end of our own connection is a port on which nothing can listen.
    let held = std::net::TcpStream::connect(&session.bootstrap).unwrap();
    let closed = held.local_addr().unwrap();
    mock.state().ports[1] = closed.port();
    for line in ["mirror @ --out copy --timeout 0s", "profile @ --timeout 0s"] {
        session.says(line, 3, &format!("broker 1, advertised as {closed}: cannot connect"));
    }
}

#[test]
fn profile_estimates_each_leader_of_a_live_cluster() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[1].append("new", Some(COMPLETE_COMMIT));
    let json = session.run("profile @ --runs 0 --format json").expect(0).json();
    let brokers = json["kafka"]["brokers"].as_array().unwrap();
    let ids = |id: i32| &brokers.iter().find(|broker| broker["broker"] == id).unwrap()["ids"];
    assert_eq!([ids(0), ids(1)], [20, 21]);
}

#[test]
fn sigterm_removes_the_temporary_mirror_of_a_profile() {
    let (mock, session) = Mock::start();
    let directories =
        || fs::read_dir(session.path("")).unwrap().flatten().filter(|entry| entry.path().is_dir()).count();
    mock.state().transaction_log[0].stops_at = Some(12);
    let running = session.spawn("profile @");
    mock.wait_for_requests(0, ApiKey::Fetch);
    assert_eq!(directories(), 1);
    assert_eq!((running.stop(Signal::SIGTERM).code, directories()), (Some(130), 0));
}

#[test]
fn following_survives_a_temporary_sasl_rejection() {
    let (mock, session) = Mock::start();
    mock.state().credentials = b"\0alice\0hunter2";
    mock.state().session_lifetime_ms = 10;
    session.configure(&["security.protocol=SASL_PLAINTEXT", &jaas("PLAIN", "alice", "hunter2")]);
    let mut running = session.spawn("mirror @ --out copy --follow --timeout 100ms");
    running.wait_for("caught up");

    let credentials = std::mem::take(&mut mock.state().credentials);
    running.wait_for("sasl.jaas.config; still retrying");

    mock.state().credentials = credentials;
    mock.state().transaction_log[1].append("new", Some(COMPLETE_COMMIT));
    wait_for("the new record", || is_identical(&mock, &session));
    running.stop(Signal::SIGTERM).expect(0);
}

#[test]
fn an_unfinished_mirror_is_refused_until_it_is_resumed() {
    for (signal, code) in [(Signal::SIGINT, Some(130)), (Signal::SIGKILL, None)] {
        let (mock, session) = Mock::start();
        mock.state().transaction_log[0].stops_at = Some(12);
        let running = session.spawn(MIRROR);
        wait_for("the first part", || is_identical(&mock, &session));
        session.says(MIRROR, 3, "another process is writing");

        assert_eq!(running.stop(signal).code, code);
        session.says("list copy", 3, "incomplete mirror");
        session.says("replay copy/__transaction_state-0", 3, "incomplete mirror");

        mock.state().transaction_log[0].stops_at = None;
        assert_eq!(
            session.run(MIRROR).expect(0).json()["fetchedBytes"],
            mock.state().transaction_log[0].bytes_from(12).len()
        );
        assert_eq!(ids(&session), 40);
    }
}

#[test]
fn following_survives_the_loss_of_the_bootstrap_broker() {
    let (mock, session) = Mock::start();
    let mut running = session.spawn("mirror @ --out copy --follow --timeout 1s");
    running.wait_for("caught up");
    assert_eq!(ids(&session), 40);

    mock.state().down = Some(0);
    running.wait_for("still retrying");

    mock.state().transaction_log[0].elect(1);
    mock.state().transaction_log[0].append("new", Some(ONGOING));
    wait_for("the new record", || is_identical(&mock, &session));
    assert!(running.stop(Signal::SIGTERM).expect(0).text().starts_with("mirrored 2 partitions to copy"));
    assert_eq!(ids(&session), 41);
}

#[test]
fn truncated_records_move_to_a_backup() {
    for (rewritten, redirects) in [(0, false), (5, false), (9, false), (0, true), (5, true), (9, true)] {
        let (mock, session) = mirrored();
        mock.state().redirects = redirects;
        // The new leader lacks five records. Its log then ends before, at or after the end of the copy.
        {
            let partition = &mut mock.state().transaction_log[0];
            partition.elect(1);
            partition.batches.truncate(15);
            partition.end = 15;
            for n in 0..rewritten {
                partition.append(&format!("new-{n}"), Some(ONGOING));
            }
        }

        session.says(MIRROR, 0, "__transaction_state-0 again: the leader's log was truncated");
        assert!(is_identical(&mock, &session));
        assert_eq!(ids(&session), 35 + rewritten);
        assert_eq!(session.run("list copy.redrive-backup.1 --partition 0 --format ndjson").lines().len(), 20);
    }
}

#[test]
fn a_gap_after_the_tombstone_retention_restarts_the_partition() {
    // In partition 0, the new record follows the gap. Otherwise the gap is at the end of the log.
    for appended_partition in [0, 1] {
        let (mock, session) = mirrored();
        // A manifest in format 1, from long ago.
        let fixture = redrive_tests::corpus::fixtures().join("redrive-mirror-v1.json");
        fs::copy(fixture, session.path("copy/redrive-mirror.json")).unwrap();
        expire_first_id(&mut mock.state().transaction_log[0]);
        mock.state().transaction_log[appended_partition].append("new", Some(ONGOING));

        let stderr = session.run(MIRROR).expect(0).stderr;
        assert!(stderr.contains("state-0 again: the cleaner") && !stderr.contains("state-1"), "{stderr}");
        assert!(is_identical(&mock, &session));
        session.run("describe copy id-0-0").expect(1);
    }
}

#[test]
fn the_retention_comes_from_the_flag_or_the_cluster() {
    let (mock, session) = mirrored();
    mock.state().delete_retention_ms = Some("0");
    // A higher end offset without records is a gap that the cleaner has left.
    mock.state().transaction_log[0].end += 5;
    assert_eq!(session.run("mirror @ --out copy --delete-retention-ms 3600000").expect(0).stderr, "");
    assert_eq!(session.run(MIRROR).expect(0).stderr, "", "this gap is known");

    mock.state().transaction_log[0].end += 5;
    session.says(MIRROR, 0, "state-0 again: the cleaner may have removed tombstones");
    assert_eq!(ids(&session), 40);
}

#[test]
fn a_first_copy_does_not_mix_differently_cleaned_replicas() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].stops_at = Some(12);
    session.says("mirror @ --out copy --timeout 0s", 3, "error 6");

    expire_first_id(&mut mock.state().transaction_log[0]);
    mock.state().transaction_log[0].elect(1);
    session.says(MIRROR, 0, "tombstones");
    assert_eq!(ids(&session), 39);
}

#[test]
fn the_log_start_offset_is_followed() {
    let (mock, session) = mirrored();
    mock.state().transaction_log[0].start = 5;
    session.run(MIRROR).expect(0);
    // The ids before that start are missing, so `list` fails.
    let ids = |session: &Session| session.run("list copy --format ndjson").expect(1).lines().len();
    assert_eq!(ids(&session), 35);

    // The log now starts after the end of the copy, and keeps two of the new ids.
    for n in 0..5 {
        mock.state().transaction_log[0].append(&format!("new-{n}"), Some(ONGOING));
    }
    mock.state().transaction_log[0].start = 23;
    session.says(MIRROR, 0, "has deleted records before they were copied");
    assert_eq!(ids(&session), 22);
}

#[test]
fn a_copy_that_retention_overtakes_is_not_called_truncated() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].stops_at = Some(12);
    let running = session.spawn(MIRROR);
    wait_for("the first part", || is_identical(&mock, &session));
    {
        let partition = &mut mock.state().transaction_log[0];
        partition.start = 15;
        partition.stops_at = None;
    }

    // An unfinished copy of this run needs no backup.
    let stderr = running.finish().expect(0).stderr;
    assert!(stderr.contains("again: retention or DeleteRecords") && !stderr.contains("backup"), "{stderr}");
}

#[test]
fn local_losses_are_repaired() {
    let (mock, session) = mirrored();
    fs::File::options().write(true).open(session.path(SEGMENT)).unwrap().set_len(500).unwrap();
    fs::remove_dir_all(session.path("copy/__transaction_state-1")).unwrap();
    session.says(MIRROR, 0, "the local copy has lost records");
    assert!(is_identical(&mock, &session));
}

#[test]
fn the_rate_limit_covers_all_brokers() {
    let (mock, session) = Mock::start();
    let json = session.run("mirror @ --out copy --format json --max-rate 5000/s").expect(0).json();
    // A lower bound holds on any machine.
    assert!(json["elapsedMs"].as_u64().unwrap() >= json["bytes"].as_u64().unwrap() / 5, "{json}");
    assert!(mock.requests(0, ApiKey::Fetch) >= 5 && is_identical(&mock, &session));
    session.says("mirror @ --out copy --max-rate 0", 2, "must be above 0");
}

#[test]
fn a_corrupt_batch_is_not_stored() {
    let (mock, session) = mirrored();
    mock.state().transaction_log[0].append("new", Some(ONGOING));
    mock.state().transaction_log[0].batches[20].crc_flip = 1;
    session.says(MIRROR, 3, "broker 0 sent an invalid batch for offset 20");

    // This batch is larger than any response of the mock.
    mock.state().transaction_log[0].batches[20].payload = Some(vec![0; 2000]);
    session.says(MIRROR, 3, "sent no complete batch");
    assert_eq!(ids(&session), 40);
}

#[test]
fn other_directories_are_left_unchanged() {
    let (mock, session) = mirrored();
    let refused = |line, code, message| {
        let before = files(&session.path(""));
        session.says(line, code, message);
        assert_eq!(files(&session.path("")), before);
    };

    for name in ["redrive-store.conf", "redrive-raft-state", "meta.properties"] {
        let path = session.path("copy").join(name);
        write_file(&path, "version=1\nnode.id=1\ncluster.id=mock\n");
        refused(MIRROR, 3, "a server, store or broker has used copy");
        fs::remove_file(path).unwrap();
    }

    edit_file(session.path(SEGMENT), |segment| segment[500] ^= 1);
    fs::remove_file(session.path(SEGMENT).with_extension("index")).unwrap();
    refused(MIRROR, 3, "has a corrupt batch");
    session.run("recover copy --in-place --accept-data-loss").expect(1);
    session.run(MIRROR).expect(0);
    assert!(is_identical(&mock, &session));

    mock.state().transaction_log.push(Partition::default());
    refused(MIRROR, 3, "partition count 2, but the cluster has 3");

    mock.state().cluster_id = "other\x1b[2J";
    refused(MIRROR, 3, "cluster id mock, but the cluster has other\\u{1b}");

    let manifest = session.path("copy/redrive-mirror.json");
    write_file(&manifest, fs::read_to_string(&manifest).unwrap().replace("\"version\":1", "\"version\":2"));
    refused(MIRROR, 3, "version 2 is not supported");

    fs::remove_file(manifest).unwrap();
    refused(MIRROR, 3, "not an empty directory");

    session.write("copy/meta.properties", "");
    refused("mirror @ --out copy/a/b", 2, "inside the log directory");
    refused("probe @ --out copy/a", 2, "inside the log directory");
}
