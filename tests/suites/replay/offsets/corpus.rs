//! The logs of real brokers, against the answers of those brokers.

use std::fs;
use std::path::PathBuf;

use redrive::batch::{BatchFrame, Decompressor, Limits};
use redrive::offsets_log::{ClassicGroup, Key, OffsetCommit, encode_group_key, partition_for};
use redrive::replay::Group;
use redrive_tests::corpus::offsets_cases;
use redrive_tests::harness::answers;
use serde_json::json;

use super::writer::CLASSIC_GROUP;
use crate::support::cpu_paths;

#[test]
fn offsets_groups_and_pending_commits_equal_the_brokers_answers() {
    for (case, cpu) in offsets_cases().iter().flat_map(|case| cpu_paths().map(move |cpu| (case, cpu))) {
        let loaded =
            redrive::replay(&case.data_dirs[0]).expect("opened").cpu(cpu).run_offsets().expect("loaded");
        assert!(loaded.is_complete());

        let count = (loaded.partitions.len() as u32).try_into().expect("partitions");
        let mut groups: Vec<Group> = Vec::new();
        for (partition, map) in (0..).zip(loaded.maps()) {
            groups.extend(
                map.groups()
                    .inspect(|group| assert_eq!(partition_for(group.id.as_bytes(), count), partition)),
            );
        }
        groups.sort_by(|a, b| a.id.cmp(&b.id));

        let mut offsets = Vec::new();
        let mut unstable = Vec::new();
        let mut listed = Vec::new();
        for group in &groups {
            offsets.extend(group.offsets.iter().map(|found| {
                let OffsetCommit { offset, leader_epoch, metadata, .. } = &found.commit;
                json!({"group": group.id, "topic": found.topic, "partition": found.partition, "offset": offset,
                    "leaderEpoch": leader_epoch, "metadata": metadata})
            }));
            let pending = group.pending.iter().map(|pending| &pending.offset);
            unstable.extend(
                pending.map(|key| json!({"group": group.id, "topic": key.topic, "partition": key.partition})),
            );
            // Kafka 3.x does not list a simple group without offsets.
            let is_empty = group.is_simple && group.offsets.is_empty() && group.pending.is_empty();
            let group_type = group.group_type.filter(|_| !is_empty || case.info["loader"] == "4.x");
            listed.extend(group_type.map(|found| json!({"group": group.id, "type": found.name()})));
        }

        unstable.dedup();
        for (found, name) in
            [(offsets, "offsets.jsonl"), (unstable, "unstable.jsonl"), (listed, "groups.jsonl")]
        {
            assert_eq!(Some(found), answers::lines(case, name), "{}, {cpu}", case.name);
        }
    }
}

#[test]
fn record_counts_equal_those_that_the_broker_logged() {
    let [_, case] = offsets_cases();
    let log = case.oracle_text("load.log").expect("an oracle");
    for partition in
        redrive::replay(&case.data_dirs[0]).expect("opened").run_offsets().expect("loaded").partitions
    {
        // The broker counts a marker as a record.
        let stats = partition.stats().expect("loaded");
        let name = &partition.topic_partition;
        let line =
            log.lines().find(|line| line.contains(&format!("Finished loading of metadata from {name} ")));
        let counts = format!("Loaded {} records", stats.records + stats.control_batches);
        assert!(line.expect("a line").contains(&counts), "{line:?}: {stats:?}");
    }
}

/// The segment files of all cases.
fn segment_paths() -> impl Iterator<Item = PathBuf> {
    let list = |path| fs::read_dir(path).into_iter().flatten().map(|entry| entry.expect("an entry").path());
    let files =
        offsets_cases().into_iter().flat_map(move |case| list(case.data_dirs[0].clone())).flat_map(list);
    files.filter(|path| path.extension().is_some_and(|extension| extension == "log"))
}

#[test]
fn encoding_a_decoded_record_gives_the_brokers_bytes() {
    let mut commits = 0;
    let mut members = 0;
    for path in segment_paths() {
        let bytes = fs::read(&path).expect("a segment");
        let mut decompressor = Decompressor::new();
        let mut rest = &bytes[..];
        while let Ok((frame, after)) = BatchFrame::parse(rest) {
            rest = after;
            let records =
                frame.without_crc_check().records(&mut decompressor, &Limits::default()).expect("records");
            for record in records.map(|record| record.expect("a record")).filter(|_| !frame.is_control()) {
                let (Some(key), Some(value)) = (record.key, record.value) else { continue };
                let mut new_key = Vec::new();
                let mut new_value = Vec::new();
                match Key::parse(key).expect("a key") {
                    Key::Offset(found) => {
                        found.encode(&mut new_key).expect("encoded");
                        OffsetCommit::parse(value)
                            .expect("a commit")
                            .encode(&mut new_value)
                            .expect("encoded");
                        commits += 1;
                    }
                    Key::Group { record_type: CLASSIC_GROUP, group } => {
                        encode_group_key(group, &mut new_key).expect("encoded");
                        let group = ClassicGroup::parse(value).expect("a group");
                        group.encode(&mut new_value).expect("encoded");
                        members += group.members.len();
                    }
                    _ => continue,
                }

                assert_eq!(new_key, key);
                // Kafka 4.4 also uses version 4 for a commit without a topic id.
                let version = |value: &[u8]| i16::from_be_bytes([value[0], value[1]]);
                if version(value) == 4 && version(&new_value) == 3 {
                    assert_eq!(OffsetCommit::parse(&new_value), OffsetCommit::parse(value));
                } else {
                    assert_eq!(new_value, value, "{} at {}", path.display(), record.offset);
                }
            }
        }
    }
    assert!(commits > 1000 && members > 5, "{commits} commits, {members} members");
}
