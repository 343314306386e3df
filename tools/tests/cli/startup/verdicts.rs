//! The findings, checks and remedies behind a prediction.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::process::Command;

use redrive::producer_state::ProducerSnapshot;
use redrive_tests::logs::{BatchSpec, TransactionValue, encode_key};
use serde_json::{Value, json};

use super::node::{Change, METADATA_LOG, Node, SNAPSHOT, segment};
use super::records::{
    CONSUMER_ASSIGNMENT, CONSUMER_GROUP, classic_group, commit, group_record, preview_share_group,
    truncated_commit,
};
use crate::common::{
    COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT, assert_contains, assert_lacks, data, finish, hold, redrive,
    value, write_log, write_topic,
};

fn errors(node: &Node) -> Vec<Value> {
    let findings = node.run("verify --format ndjson").lines().into_iter();
    findings.filter(|finding| finding["severity"] == "error").collect()
}

fn unchecked(report: &Value) -> Vec<&str> {
    let checks = report["checks"].as_array().unwrap().iter();
    checks.filter(|check| check["checked"] == false).map(|check| check["name"].as_str().unwrap()).collect()
}

#[test]
fn a_healthy_node_gets_a_plain_yes_and_names_what_was_not_given() {
    let node = Node::healthy();
    let report = node.verify();
    assert_eq!(report["startup"], "ok");
    assert_eq!(unchecked(&report), ["configuration", "broker-user"]);
    let run = node.run("verify").expect(0);
    run.prints("\n  a broker will start with all its data\n");
    run.prints("not checked: server.properties");
}

#[test]
fn a_file_that_its_owner_cannot_write_withholds_the_prediction_but_is_no_error() {
    let segment = "disk2/orders-1/00000000000000000000.log";
    for (path, mode, startup) in [
        (segment, 0o444, "unknown"),
        ("disk2", 0o555, "unknown"),
        (segment, 0o200, "unknown"),
        (SNAPSHOT, 0o444, "ok"),
        ("disk1/meta.properties", 0o444, "ok"),
    ] {
        let node = Node::healthy();
        fs::set_permissions(node.path(path), Permissions::from_mode(mode)).unwrap();
        // Root can read a file whatever its mode.
        let status = if fs::File::open(node.path(path)).is_ok() { 0 } else { 3 };
        let report = node.run("verify --format json").expect(status).json();
        assert_eq!(report["startup"], startup, "{path}");
        assert_eq!(report["checks"].to_string().contains(path), startup == "unknown", "{path}");
        // Without root, only a writable directory can be deleted.
        fs::set_permissions(node.path(path), Permissions::from_mode(0o755)).unwrap();
    }
}

#[test]
#[ignore = "needs root; run by .ci/run external"]
fn a_file_of_another_owner_withholds_the_prediction_unless_the_group_can_write_it() {
    let segment = "disk2/orders-1/00000000000000000000.log";
    let deleted = format!("disk2/old-0.{}-delete/00000000000000000000.log", "5a".repeat(16));
    for (path, mode, startup) in [
        (segment, 0o644, "unknown"),
        ("disk2", 0o755, "unknown"),
        ("disk2", 0o775, "ok"),
        (SNAPSHOT, 0o400, "unknown"),
        (SNAPSHOT, 0o444, "ok"),
        ("disk1/meta.properties", 0o644, "ok"),
        (&deleted, 0o644, "unknown"),
    ] {
        let node = Node::healthy();
        node.write(&deleted, []);
        chown(node.path(path), Some(1001), None).unwrap();
        fs::set_permissions(node.path(path), Permissions::from_mode(mode)).unwrap();
        assert_eq!(node.verify()["startup"], startup, "{path} with mode {mode:o}");
    }
}

#[test]
#[ignore = "needs root and setfacl; run by .ci/run external"]
fn an_acl_on_a_file_of_another_owner_withholds_the_prediction() {
    let node = Node::healthy();
    let disk = node.path("disk2");
    chown(&disk, Some(1001), None).unwrap();
    fs::set_permissions(&disk, Permissions::from_mode(0o775)).unwrap();

    // The mode now shows the ACL's mask, which still allows writes.
    let denial = Command::new("setfacl").args(["-m", "user:0:r-x,mask::rwx"]).arg(&disk).status();
    assert!(denial.unwrap().success());

    let report = node.verify();
    assert_eq!(report["startup"], "unknown");
    assert_contains(&report["checks"].to_string(), "mode 775, and an ACL that may deny it");
}

#[test]
#[ignore = "needs root; run by .ci/run external"]
fn a_disk_that_wholly_belongs_to_another_owner_withholds_the_prediction() {
    for (disks, parent_mode, startup) in [
        (&["disk1"][..], 0o711, "unknown"),
        (&["disk2"], 0o711, "unknown"),
        (&["disk1", "disk2"], 0o711, "ok"),
        (&["disk1", "disk2"], 0o700, "unknown"),
    ] {
        let node = Node::healthy();
        fs::set_permissions(node.root(), Permissions::from_mode(parent_mode)).unwrap();
        let paths = disks.iter().map(|disk| node.path(disk));
        assert!(Command::new("chown").args(["-R", "1001:1001"]).args(paths).status().unwrap().success());
        assert_eq!(node.verify()["startup"], startup, "{disks:?}");
    }
}

#[test]
fn an_unknown_version_of_meta_properties_is_not_predicted_to_fail() {
    let node = Node::healthy();
    node.replace("disk2/meta.properties", "version=1", "version=2");
    let report = node.run("verify --format json").expect(3).json();
    assert_eq!(json!([report["startup"], report["errors"]]), json!(["unknown", 0]));
}

#[test]
fn a_commit_after_the_log_end_is_an_error_whose_remedy_moves_the_group_back() {
    // The partition ends at offset 10.
    Node::with_tail(&[commit("billing", 1, 10)]).run("verify").expect(0);
    let node = Node::with_tail(&[commit("billing", 1, 11)]);

    let [error] = &errors(&node)[..] else { panic!("{:?}", errors(&node)) };
    assert_eq!(error["kind"], "commit-beyond-log");
    let command = error["remedy"][0]["command"].as_str().unwrap();
    assert_contains(command, "--group=billing --topic=orders:1 --reset-offsets --to-offset 10 ");

    // Without the metadata, another broker may have the records.
    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    node.run("verify").expect(0).prints("[commit-beyond-log]");
}

#[test]
fn an_unreadable_segment_is_not_taken_for_lost_records() {
    let node = Node::with_tail(&[commit("billing", 1, 10)]);
    // A link to itself cannot be opened, even by root.
    let segment = node.path("disk2/orders-1/00000000000000000000.log");
    fs::remove_file(&segment).unwrap();
    symlink(&segment, &segment).unwrap();

    assert_eq!(node.run("verify --format json").expect(3).json()["startup"], "unknown");
    let errors = errors(&node);
    assert!(!errors.is_empty() && errors.iter().all(|error| error["kind"] == "unreadable"), "{errors:?}");

    // Another error is listed, but with neither a prediction nor a repair.
    node.write("disk1/orders-0/00000000000000000000.log", [1; 100]);
    let report = node.run("verify").expect(3);
    assert_contains(report.text(), "repair nothing yet");
    assert_contains(report.text(), "cannot tell whether a broker will start");
    assert_lacks(report.text(), "mv ");
}

#[test]
fn an_unreadable_file_of_a_stray_partition_is_reported() {
    let node = Node::healthy();
    let segment = format!("disk2/old-0.{}-stray/00000000000000000000.log", "5a".repeat(16));
    node.write(&segment, []);
    node.run("verify").expect(0);

    fs::remove_file(node.path(&segment)).unwrap();
    symlink(node.path(&segment), node.path(&segment)).unwrap();
    node.run("verify").expect(3).prints("[unreadable]");
}

#[test]
fn a_bad_batch_names_the_first_offset_that_a_broker_can_serve_after_it() {
    let path = "disk2/orders-1/00000000000000000000.log";
    // The partition has ten batches of one record, and an index entry for offset 5.
    for (case, batches, byte, next) in [
        ("a record", &[1][..], 65, 2),
        ("the records of two batches", &[1, 2], 65, 3),
        ("a record of the last batch", &[9], 65, 10),
        ("the last offset delta, which misleads a lookup", &[1], 25, 5),
        ("the length", &[1], 8, 5),
    ] {
        let node = Node::healthy();
        let mut log = node.read(path);
        let batch_bytes = log.len() / 10;
        batches.iter().for_each(|batch| log[batch * batch_bytes + byte] ^= 1);
        node.write(path, log);

        let errors = errors(&node);
        let error = errors.iter().find(|error| error["offset"] == batches[0]).expect(case);
        assert_eq!(error["nextOffset"], next, "{case}: {error}");
        let remedy = error["remedy"].to_string();
        assert!(remedy.contains("--format ndjson") && remedy.contains("--to-offset"), "{case}: {remedy}");
    }
}

#[test]
fn a_prediction_without_the_metadata_log_names_every_check_that_needs_it() {
    let node = Node::healthy();
    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    let report = node.verify();
    assert_eq!(report["startup"], "unknown");
    assert_eq!(
        unchecked(&report),
        ["cluster-metadata", "assignments", "group-log", "configuration", "broker-user"]
    );

    node.write("disk2/orders-1/00000000000000000000.timeindex", [0; 12]);
    let run = node.run("verify").expect(1);
    run.prints("may answer wrongly");
    assert_lacks(run.text(), "will start");
}

#[test]
fn the_transaction_log_is_unchecked_under_a_running_broker() {
    let node = Node::healthy();
    write_log(&node.path("disk1"), 0, &[]);
    assert!(!unchecked(&node.verify()).contains(&"transaction-log"));
    let _lock = hold(&node.path("disk1"));
    assert!(unchecked(&node.verify()).contains(&"transaction-log"));
}

#[test]
fn a_zookeeper_broker_is_not_asked_for_a_metadata_log() {
    let node = Node::healthy();
    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    for disk in ["disk1", "disk2"] {
        node.write(&format!("{disk}/meta.properties"), "version=0\nbroker.id=1\n");
    }
    let run = node.run("verify").expect(0);
    run.prints("in ZooKeeper");
    assert_lacks(run.text(), "__cluster_metadata");
}

#[test]
fn a_group_log_that_cannot_load_is_located_and_can_be_exported() {
    let undecodable = vec![truncated_commit()];
    let conflicting =
        vec![classic_group("billing", "consumer", &[]), group_record(CONSUMER_GROUP, "billing")];
    for (tail, reason) in [(undecodable, "ends inside leaderEpoch"), (conflicting, "is a classic group")] {
        let node = Node::with_tail(&tail);
        assert_eq!(node.verify()["startup"], "loses-data");
        let [error] = &errors(&node)[..] else { panic!("{:?}", errors(&node)) };
        assert_eq!(
            json!([error["kind"], error["partition"], error["offset"]]),
            json!(["group-load", 1, tail.len()])
        );
        assert!(error["message"].as_str().unwrap().contains(reason), "{error}");

        node.shell(error["remedy"][0]["command"].as_str().unwrap());
        assert_eq!(node.read("offsets.csv"), b"billing,orders,0,3\n");
    }
}

#[test]
fn a_group_is_misplaced_until_its_offsets_are_deleted() {
    // The group belongs in partition 0, and the tail is in partition 1.
    let (key, value) = commit("shipping", 3, 5);
    let stranded = (key.clone(), value);
    let [error] = &errors(&Node::with_tail(std::slice::from_ref(&stranded)))[..] else {
        panic!("not one error")
    };
    assert_eq!(
        json!([error["kind"], error["group"], error["expectedPartition"], error["partitionCount"]]),
        json!(["misplaced-group", "shipping", 0, 2])
    );

    assert_eq!(Node::with_tail(&[stranded, (key, None)]).verify()["startup"], "ok");
}

#[test]
fn records_of_preview_releases_are_read_but_get_no_all_clear() {
    // Kafka 3.7's current assignment has three epochs and three lists.
    let assignment = [&[0, 0][..], &[0, 0, 0, 5].repeat(3), &[1, 1, 1], &[0, 0, 0, 1, 0]].concat();
    for record in [preview_share_group(), (group_record(CONSUMER_ASSIGNMENT, "billing").0, Some(assignment))]
    {
        let node = Node::with_tail(&[record]);
        assert_eq!(node.run("offsets --group billing --format csv").expect(0).text(), "orders,0,3\n");
        node.run("verify").expect(0).prints("[preview-records]");
        assert_eq!(node.verify()["startup"], "unknown");
    }
}

#[test]
fn faults_in_kraft_files_have_their_own_kinds() {
    let cases: [(&str, Change); 3] = [
        ("missing-metadata-snapshot", |node| fs::remove_file(node.path(SNAPSHOT)).unwrap()),
        ("quorum-state", |node| node.write(&format!("{METADATA_LOG}/quorum-state"), [])),
        ("node-conflict", |node| node.copy_dir(METADATA_LOG, "disk2/__cluster_metadata-0")),
    ];
    for (kind, damage) in cases {
        let node = Node::healthy();
        damage(&node);
        assert_eq!(node.run("verify --format json").expect(1).json()["startup"], "fails", "{kind}");
        let [error] = &errors(&node)[..] else { panic!("{:?}", errors(&node)) };
        assert!(error["kind"] == kind && error["remedy"][0]["command"].is_string(), "{error}");
    }
}

#[test]
fn server_properties_must_agree_with_the_disks() {
    let node = Node::healthy();
    let root = node.root().display();
    for (settings, startup) in [
        (format!("node.id=1\nlog.dirs={root}/disk1,{root}/disk2"), "ok"),
        (format!("node.id=1\nlog.dirs={root}/disk2\nmetadata.log.dir={root}/disk1"), "ok"),
        (format!("node.id=2\nlog.dirs={root}/disk1,{root}/disk2"), "fails"),
        // Kafka looks for the metadata log in the first directory.
        (format!("node.id=1\nlog.dirs={root}/disk2,{root}/disk1"), "fails"),
    ] {
        node.write("server.properties", format!("process.roles=broker,controller\n{settings}"));
        let path = node.path("server.properties");
        let report = redrive(["verify", "--format", "json", path.to_str().unwrap()]).json();
        assert_eq!(report["startup"], startup, "{settings}");
        assert_eq!(unchecked(&report), ["broker-user"], "{settings}");
    }
}

/// Kafka 2.3 stores the time of a producer's last data batch, which can be before the transaction began.
#[test]
fn producer_snapshots_of_kafka_2_3_cause_no_findings() {
    const BEGIN_MS: i64 = 1_700_000_000_000;
    let node = Node::healthy();
    let root = node.path("old");

    // Producer 7 commits a transaction whose only record is 90 ms older than its start.
    let state = |(status, offset): (i8, i64)| {
        let value = TransactionValue {
            producer_id: 7,
            producer_epoch: 0,
            start_timestamp_ms: BEGIN_MS,
            ..value(status)
        };
        BatchSpec {
            base_timestamp: BEGIN_MS,
            ..BatchSpec::single(offset, encode_key(0, b"a"), Some(value.encode()))
        }
    };
    write_log(
        &root,
        0,
        &Vec::from_iter([ONGOING, PREPARE_COMMIT, COMPLETE_COMMIT].into_iter().zip(0..).map(state)),
    );
    let record = BatchSpec { base_timestamp: BEGIN_MS - 90, ..data(0, 7, &["x"]) };
    let marker = BatchSpec { base_timestamp: BEGIN_MS + 2, ..BatchSpec::marker(1, 7, 0, true, 0) };
    // A later producer's marker shows that this copy is not older than the transaction log.
    let later = BatchSpec { base_timestamp: BEGIN_MS + 9, ..BatchSpec::marker(2, 8, 0, true, 0) };
    write_topic(&root, "orders-0", &[record, marker, later]);

    // Producer id, epoch, last sequence, last offset, offset delta, timestamp, coordinator epoch, open transaction.
    let entry =
        [&7_i64.to_be_bytes()[..], &[0; 18], &(BEGIN_MS - 90).to_be_bytes(), &[0; 4], &[0xff; 8]].concat();
    // The header has version 1, four bytes for the CRC, and the number of entries.
    let mut snapshot = [&[0, 1, 0, 0, 0, 0, 0, 0, 0, 1][..], &entry].concat();
    // A batch has the same kind of CRC at byte 17. The padding moves the snapshot's CRC there, for `reseal` to compute.
    let mut sealed = [&[0; 15][..], &snapshot].concat();
    redrive_tests::logs::reseal(&mut sealed);
    snapshot[2..6].copy_from_slice(&sealed[17..21]);
    assert_eq!(ProducerSnapshot::parse(&snapshot).unwrap().entries.len(), 1);
    node.write("old/orders-0/00000000000000000002.snapshot", snapshot);

    let run = redrive(["verify", root.to_str().unwrap()]).expect(0);
    run.prints("1 compared with the log");
    assert!(!run.text().contains("completed-without-marker"), "{}", run.text());
}

#[test]
fn records_below_the_log_start_offset_are_not_loaded() {
    let node = Node::healthy();
    let records = [(b"?".to_vec(), None), commit("billing", 0, 3)];
    node.write("disk2/__consumer_offsets-1/00000000000000000000.log", segment(0, &records));
    assert_eq!(errors(&node).len(), 1);

    node.write("disk2/log-start-offset-checkpoint", "0\n1\n__consumer_offsets 1 1\n");
    let kinds: Vec<_> = errors(&node).iter().map(|error| error["kind"].clone()).collect();
    assert_eq!(kinds, ["coordinator-log-start"]);
}

#[test]
fn a_copy_of_a_snapshot_stops_startup_if_kafka_misreads_its_name() {
    for (name, startup) in [
        ("backup.checkpoint", "fails"),
        ("backup.checkpoint.part", "fails"),
        ("backup.checkpoint.deleted", "fails"),
        ("100-1.checkpoint", "fails"),
        ("00000000000000000101-0000000001-copy.checkpoint", "fails"),
        ("00000000000000000100-0000000001-copy.checkpoint", "ok"),
        ("00000000000000000101-0000000001-42.checkpoint.part", "ok"),
        ("backup.checkpoint.old", "ok"),
    ] {
        let node = Node::healthy();
        node.write(&format!("{METADATA_LOG}/{name}"), node.read(SNAPSHOT));
        assert_eq!(node.verify()["startup"], startup, "{name}");
        assert!(errors(&node).iter().all(|error| error["kind"] == "misleading-name"), "{name}");
    }
}

#[test]
fn a_quorum_state_with_a_value_of_the_wrong_type_stops_startup() {
    let file = format!("{METADATA_LOG}/quorum-state");
    let voters = r#""currentVoters":[{"voterId":1}],"data_version":0"#;
    for (old, new, startup) in [
        (voters, r#""votedDirectoryId":"AAAAAAAAAAAAAAAAAAAAAA","data_version":1"#, "ok"),
        (voters, r#""votedDirectoryId":"none","data_version":1"#, "fails"),
        (r#""data_version":0"#, r#""votedDirectoryId":"AAAAAAAAAAAAAAAAAAAAAA","data_version":1"#, "fails"),
        (r#""data_version":0"#, r#""votedDirectoryId":"none","data_version":0"#, "fails"),
        (r#""clusterId":"""#, r#""clusterId":7"#, "fails"),
        (r#""appliedOffset":0"#, r#""appliedOffset":"none""#, "fails"),
        (r#"{"voterId":1}"#, "1", "fails"),
    ] {
        let node = Node::healthy();
        node.replace(&file, old, new);
        assert_eq!(node.verify()["startup"], startup, "{new}");
    }
}

#[test]
fn a_failed_lookup_is_reported_and_not_taken_for_another_programs_file() {
    for name in ["redrive-raft-state", "redrive-raft-log", "redrive-raft-snapshot", "redrive-store.conf"] {
        let node = Node::healthy();
        // A link to itself makes every lookup fail.
        symlink(name, node.path("disk1").join(name)).unwrap();
        assert_eq!(node.verify()["startup"], "unknown", "{name}");

        node.write("disk1/orders-0/00000000000000000000.timeindex", [0; 12]);
        let text = node.run("verify").expect(3).text().to_owned();
        assert!(text.lines().any(|line| line.contains(name) && line.ends_with("[unreadable]")), "{text}");
        assert!(!text.contains("has written to") && !text.contains("move its directory"), "{text}");
    }
}

#[test]
fn an_encoding_that_hides_a_setting_of_server_properties_is_named() {
    let node = Node::healthy();
    let dirs = format!("log.dirs={0}/disk1,{0}/disk2", node.root().display());
    let utf16 = format!("\u{feff}{dirs}").encode_utf16().flat_map(u16::to_be_bytes).collect();
    for (bytes, code, message) in [
        (format!("\u{feff}# A comment\n{dirs}").into_bytes(), 0, ""),
        (
            format!("\u{feff}{dirs}").into_bytes(),
            3,
            "a byte order mark or a no-break space in the line of log.dirs",
        ),
        (format!("node.id=1\u{a0}\n{dirs}").into_bytes(), 3, "in the line of node.id"),
        (utf16, 3, "is in UTF-16"),
    ] {
        node.write("server.properties", bytes);
        redrive(["verify", node.path("server.properties").to_str().unwrap()]).expect(code).warns(message);
    }
}

#[test]
#[ignore = "needs user namespaces; run by .ci/run external"]
fn a_disk_without_free_blocks_or_inodes_gets_no_all_clear() {
    let node = Node::healthy();
    fs::create_dir(node.path("volume")).unwrap();
    let in_namespace = |script: &str| {
        let script = format!("mount -t tmpfs -o size=4m,nr_inodes=500 none volume && {script}");
        let mut unshare = Command::new("unshare");
        unshare.args(["--map-root-user", "--mount", "sh", "-c", &script, env!("CARGO_BIN_EXE_redrive")]);
        unshare.current_dir(node.root());
        unshare
    };
    let may_mount = in_namespace("true").output();
    assert!(may_mount.is_ok_and(|run| run.status.success()), "this test needs to mount in a namespace");

    for (fill, code, startup, message) in [
        ("true", 0, "ok", ""),
        ("mount -o remount,bind,ro .", 0, "ok", "is mounted read-only"),
        ("cat /dev/zero >other", 1, "fails", "has no free space"),
        ("touch $(seq 500)", 1, "fails", "has no free inodes"),
        ("cat /dev/zero >other; truncate -s -64K other", 0, "unknown", "of free space"),
        ("touch $(seq 500); rm 1 2", 0, "unknown", "has only 2 free inodes"),
    ] {
        let script = format!(
            "cp -r disk1 disk2 volume && cd volume && {{ {fill}; \"$0\" verify disk1 disk2 --format json; }}"
        );
        let run = finish(&mut in_namespace(&script)).expect(code);
        assert!(run.json()["startup"] == startup && run.text().contains(message), "{fill}: {}", run.text());
    }
}
