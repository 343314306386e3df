//! Verdicts on log directories that depend on a topic's settings, on the start of a log, or on another replica.

use std::fs;

use redrive::batch::BatchFrame;
use redrive_tests::files::files_in;
use redrive_tests::logs::{BatchSpec, SegmentFile, write_partition};
use serde_json::{Value, json};

use crate::common::{COMPLETE_COMMIT, Run, batches, redrive, value, write_identity, write_log};
use crate::startup::node::{METADATA_LOG, Node, compact, metadata_batch, metadata_record, segment};
use crate::startup::records::commit;

const OFFSETS: &str = "__consumer_offsets";

/// Names and values.
type Settings = &'static [(&'static str, &'static str)];

/// Adds a topic's settings, or with an empty name the brokers' defaults, to the metadata log.
fn configure(node: &Node, topic: &str, settings: Settings) {
    const CONFIG_RECORD: u8 = 4;
    const TOPIC_RESOURCE: u8 = 2;
    const BROKER_RESOURCE: u8 = 4;

    let path = format!("{METADATA_LOG}/{:020}.log", 100);
    let mut log = node.read(&path);
    let resource_type = if topic.is_empty() { BROKER_RESOURCE } else { TOPIC_RESOURCE };
    for ((name, value), offset) in settings.iter().zip(101..) {
        let record = metadata_record(
            CONFIG_RECORD,
            &[&[resource_type], &compact(topic), &compact(name), &compact(value)],
        );
        log.extend(metadata_batch(offset, 0, None, &record));
    }
    node.write(&path, log);
}

/// A node on which retention has deleted the first 30,000 records of `__consumer_offsets-1`.
fn node_without_start() -> Node {
    let node = Node::healthy();
    let file = |base: i64, suffix: &str| format!("disk2/{OFFSETS}-1/{base:020}.{suffix}");
    for suffix in ["log", "index", "timeindex"] {
        fs::rename(node.path(&file(0, suffix)), node.path(&file(30_000, suffix))).unwrap();
    }
    node.write(&file(30_000, "log"), segment(30_000, &[commit("billing", 0, 30)]));
    node.write(&format!("disk2/{OFFSETS}-1/leader-epoch-checkpoint"), "0\n1\n1 30000\n");
    node
}

fn kinds(run: &Run) -> Vec<Value> {
    run.lines().iter().map(|finding| finding["kind"].clone()).collect()
}

#[test]
fn a_coordinators_log_without_its_start_fails_every_check_and_the_steps_save_the_offsets_first() {
    let node = node_without_start();
    let evidence = "Retention has deleted the start of __consumer_offsets-1, which begins at offset 30000. Some committed \
                    offsets may exist only in a coordinator's memory";
    let save = "kafka-consumer-groups.sh --bootstrap-server HOST:PORT --all-groups --reset-offsets --all-topics --to-current";

    let profile = node.run("profile").expect(1);
    profile.says("A restart or leader change can lose committed offsets").says(evidence).says(save);
    let verify = node.run("verify").expect(1);
    verify
        .says(evidence)
        .says("[coordinator-log-start]")
        .says(save)
        .says("a broker may not have all its data");

    let export = node.run("offsets --format csv").expect(1);
    assert_eq!(export.text(), "billing,orders,0,30\nshipping,orders,0,1\n");
    export.says("the output may be incomplete, because the log has lost its start");

    let coverage = node.run("offsets --format json").expect(1).json()["coverage"].take();
    assert_eq!([&coverage[0]["complete"], &coverage[1]["complete"]], [true, false]);
    assert_eq!(coverage[1]["gaps"][0]["reason"], "deleted");

    for command in ["profile", "verify --topic __consumer_offsets", "offsets"] {
        node.run(&format!("{command} --partition 0")).expect(0);
    }
}

#[test]
fn a_policy_that_lets_retention_delete_offsets_is_named_before_anything_is_lost() {
    let cases: [(&str, Settings, bool); 4] = [
        ("only compaction is safe", &[("cleanup.policy", "compact")], false),
        ("the default retention applies", &[("cleanup.policy", "compact,delete")], true),
        ("there is no limit", &[("cleanup.policy", "compact,delete"), ("retention.ms", "-1")], false),
        (
            "there is a size limit",
            &[("cleanup.policy", "compact,delete"), ("retention.ms", "-1"), ("retention.bytes", "1000")],
            true,
        ),
    ];

    for (condition, settings, deletes) in cases {
        let node = Node::healthy();
        configure(&node, OFFSETS, settings);
        let profile = node.run("profile --format json").expect(0).json();
        let cause = &profile["consumerOffsets"]["findings"][0]["cause"];
        assert_eq!(cause == "retention", deletes, "{condition}: {cause}");
        assert_eq!(profile["verdict"]["level"] == "good", !deletes, "{condition}");

        let found = kinds(&node.run("verify --format ndjson").expect(0));
        assert_eq!(found.contains(&json!("coordinator-retention")), deletes, "{condition}: {found:?}");
    }
}

#[test]
fn a_setting_that_keeps_a_topic_from_being_compacted_is_named() {
    // The topic (empty for the brokers' defaults), its settings, and the warning (empty for none).
    let cases: [(&str, Settings, &str); 6] = [
        ("orders", &[("cleanup.policy", "compact")], ""),
        ("", &[("log.cleanup.policy", "compact")], ""),
        ("orders", &[], "orders sets no cleanup.policy, so it is never compacted unless"),
        (
            "orders",
            &[("cleanup.policy", "delete")],
            "orders has cleanup.policy=delete, so it is never compacted",
        ),
        (
            "orders",
            &[("cleanup.policy", "compact"), ("min.compaction.lag.ms", "604800000")],
            "orders has min.compaction.lag.ms=604800000, so the cleaner leaves every record alone for 7",
        ),
        (
            "",
            &[("log.cleanup.policy", "compact"), ("log.cleaner.min.cleanable.ratio", "0.99")],
            "orders has min.cleanable.dirty.ratio=0.99",
        ),
    ];

    for (resource, settings, expected) in cases {
        let node = Node::healthy();
        configure(&node, resource, settings);

        let [first, second] = ["disk1", "disk2"].map(|disk| node.path(disk).display().to_string());
        let compaction = redrive(["compact", &first, "--topic", "orders", "--dry-run"]).expect(0);
        let summary =
            redrive(["read", &format!("{first},{second}"), "--topic", "orders", "--latest", "--summary"]);
        // `compact` obeys the lag, and needs no dirty ratio.
        let objection = if expected.contains("cleanup.policy") { expected } else { "" };
        for (run, expected) in [(compaction, objection), (summary.expect(0), expected)] {
            run.says(expected);
            assert_eq!(run.stderr.contains("redrive: orders "), !expected.is_empty(), "{}", run.stderr);
        }
    }
}

#[test]
fn a_compacted_copy_obeys_the_topics_settings() {
    const DAY_MS: i64 = 86_400_000;
    const COMPACT: (&str, &str) = ("cleanup.policy", "compact");
    // The settings, and the copy's number of records and days until its tombstone expires. `None` is a refusal.
    let cases: [(Settings, _); 6] = [
        (&[], None),
        (&[("cleanup.policy", "delete")], None),
        (&[COMPACT], Some((1, Some(1)))),
        (&[COMPACT, ("delete.retention.ms", "2592000000")], Some((1, Some(30)))),
        (&[COMPACT, ("min.compaction.lag.ms", "86400000")], Some((3, None))),
        (&[COMPACT, ("min.compaction.lag.ms", "864000000")], Some((4, None))),
    ];
    for (settings, expected) in cases {
        let node = Node::healthy();
        configure(&node, "orders", settings);
        // Each segment has two records of one key. Those of the second are new, and the last is a tombstone.
        let now_ms = redrive_tools::text::now_ms();
        let batch = |offset: i64| {
            let batch = BatchSpec::single(offset, b"key".to_vec(), (offset < 3).then(Vec::new));
            let base_timestamp = if offset < 2 { now_ms - 2 * DAY_MS } else { now_ms };
            BatchSpec { base_timestamp, partition_leader_epoch: 1, ..batch }.encode()
        };
        fs::remove_dir_all(node.path("disk1/orders-0")).unwrap();
        fs::create_dir(node.path("disk1/orders-0")).unwrap();
        for base in [0, 2] {
            node.write(&format!("disk1/orders-0/{base:020}.log"), [batch(base), batch(base + 1)].concat());
        }
        for checkpoint in ["recovery-point", "replication"] {
            node.write(&format!("disk1/{checkpoint}-offset-checkpoint"), "0\n1\norders 0 4\n");
        }

        let [disk, copy] = ["disk1", "copy"].map(|name| node.path(name).display().to_string());
        let run = redrive(["compact", &disk, "--topic", "orders", "--partition", "0", "--out", &copy]);
        let Some(expected) = expected else {
            run.expect(3).says("--accept-data-loss");
            continue;
        };
        run.expect(0);
        let segments = files_in(&node.path("copy/orders-0"), "log");
        let log = Vec::from_iter(segments.iter().flat_map(|segment| fs::read(segment).unwrap()));
        let mut rest = &log[..];
        let mut found = (0, None);
        while let Ok((batch, after)) = BatchFrame::parse(rest) {
            let days = batch.delete_horizon_ms().map(|horizon_ms| (horizon_ms - now_ms) / DAY_MS);
            found = (found.0 + batch.records_count(), found.1.or(days));
            rest = after;
        }
        assert_eq!(found, expected, "{settings:?}");
    }
}

#[test]
fn a_future_timestamp_is_noted_once_where_it_stops_retention() {
    // A time in microseconds, which is far in the future when it is read as milliseconds.
    let microseconds = 1_700_000_000_000_000;
    let cases: [(Settings, bool); 3] =
        [(&[], true), (&[("retention.ms", "-1")], false), (&[("cleanup.policy", "compact")], false)];
    for (settings, is_noted) in cases {
        let node = Node::healthy();
        configure(&node, "orders", settings);
        for base_offset in [10, 11] {
            let batch = BatchSpec::single(base_offset, b"key".to_vec(), None);
            let batch = BatchSpec { base_timestamp: microseconds, partition_leader_epoch: 1, ..batch };
            node.write(&format!("disk1/orders-0/{base_offset:020}.log"), batch.encode());
        }

        let mut found = node.run("verify --format ndjson").expect(0).lines();
        found.retain(|finding| finding["kind"] == "future-timestamp");
        assert_eq!(found.len(), usize::from(is_noted), "{settings:?}: {found:?}");
        for finding in found {
            assert_eq!(finding["timestamp"], microseconds);
            assert!(finding["path"].as_str().unwrap().ends_with("orders-0/00000000000000000010.log"));
        }
    }
}

#[test]
fn a_future_timestamp_in_a_coordinators_topic_gets_no_advice_to_delete_records() {
    let node = Node::healthy();
    configure(&node, OFFSETS, &[("cleanup.policy", "compact,delete")]);
    for base_offset in [1, 2] {
        let batch = BatchSpec::single(base_offset, b"key".to_vec(), None);
        let batch = BatchSpec { base_timestamp: 1_700_000_000_000_000, partition_leader_epoch: 1, ..batch };
        node.write(&format!("disk1/{OFFSETS}-0/{base_offset:020}.log"), batch.encode());
    }

    let mut found = node.run("verify --format ndjson").lines();
    found.retain(|finding| finding["kind"] == "future-timestamp");
    let [finding] = &found[..] else { panic!("{found:?}") };
    let text = finding.to_string();
    assert!(text.contains("cleanup.policy=compact") && !text.contains("kafka-delete-records"), "{text}");
}

#[test]
fn each_broker_is_charged_for_its_own_replica_and_an_all_clear_says_what_it_lacks() {
    let dir = tempfile::tempdir().unwrap();
    let log = batches(&vec![(&b"id"[..], Some(value(COMPLETE_COMMIT))); 20_001]);
    let roots = [1, 2].map(|id| dir.path().join(format!("broker-{id}")));

    // Broker 1 has the newest record, and has compacted the others away.
    let compacted = SegmentFile { base_offset: 0, bytes: log[20_000].encode() };
    write_partition(&roots[0].join("__transaction_state-0"), &[compacted]).unwrap();
    write_log(&roots[1], 0, &log[..20_000]);
    for (root, id) in roots.iter().zip(1..) {
        write_identity(root, id);
    }

    let [first, second] = roots.each_ref().map(|root| root.to_str().unwrap());
    let profile = redrive(["profile", first, second, "--format", "json"]).expect(0).json();
    let records = |rank: usize| {
        let broker = &profile["kafka"]["brokers"][rank];
        (broker["broker"].as_i64().unwrap(), broker["partitions"][0]["work"]["records"].as_i64().unwrap())
    };
    assert_eq!([records(0), records(1)], [(2, 20_000), (1, 1)]);

    redrive(["profile", first])
        .expect(0)
        .says("The log is healthy.")
        .says("Not checked: the log start offsets and the sizes of other replicas (")
        .says("; the topic's settings (the input has no metadata log)");
}
