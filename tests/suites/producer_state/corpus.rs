//! Producer state rebuilt from real brokers' segments, compared with their snapshots, transaction indexes and last
//! stable offsets. `log/read_committed/corpus.rs` compares their DescribeProducers responses.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use redrive::batch::BatchFrame;
use redrive::internals::index::{AbortedTransaction, TransactionIndex};
use redrive::internals::{CompletedTransaction, stray_snapshots};
use redrive::producer_state::{ProducerEntry, ProducerSnapshot, ProducerStateManager};
use redrive::types::{Offset, ProducerId};
use redrive_tests::corpus;
use redrive_tests::corpus::Case;
use redrive_tests::files::paths_in;

/// One partition directory.
struct Partition {
    /// Case and directory.
    name: String,
    topic_partition: String,
    /// Base offsets and bytes of the segments.
    segments: BTreeMap<i64, Vec<u8>>,
    snapshots: BTreeMap<i64, ProducerSnapshot>,
    transaction_indexes: BTreeMap<i64, Vec<u8>>,
}

fn open(case: &Case, directory: &Path) -> Partition {
    let topic_partition =
        directory.file_name().and_then(|name| name.to_str()).expect("a plain name").to_owned();
    let mut partition = Partition {
        name: format!("{}/{topic_partition}", case.name),
        topic_partition,
        segments: BTreeMap::new(),
        snapshots: BTreeMap::new(),
        transaction_indexes: BTreeMap::new(),
    };
    for path in paths_in(directory) {
        let name = path.file_name().and_then(|name| name.to_str()).expect("a plain name");
        let Some((Ok(offset), kind)) = name.split_once('.').map(|(base, kind)| (base.parse(), kind)) else {
            continue;
        };
        let bytes = || fs::read(&path).expect("a readable file");
        match kind {
            "log" => _ = partition.segments.insert(offset, bytes()),
            "txnindex" => _ = partition.transaction_indexes.insert(offset, bytes()),
            "snapshot" => {
                let snapshot = ProducerSnapshot::parse(&bytes()).expect("a broker's snapshot");
                partition.snapshots.insert(offset, snapshot);
            }
            _ => {}
        }
    }
    partition
}

fn partitions(case: &Case) -> Vec<Partition> {
    let paths = case.data_dirs.iter().flat_map(|dir| paths_in(dir));
    paths.filter(|path| path.is_dir()).map(|path| open(case, &path)).collect()
}

impl Partition {
    /// The valid batches, each with the base offset of its segment.
    fn batches(&self) -> Vec<(i64, BatchFrame<'_>)> {
        let mut batches = Vec::new();
        for (&base, bytes) in &self.segments {
            let mut rest = &bytes[..];
            while let Ok((frame, after)) = BatchFrame::parse(rest) {
                if frame.verify().is_err() {
                    break;
                }
                batches.push((base, frame));
                rest = after;
            }
        }
        batches
    }

    fn end(&self) -> i64 {
        let (&base, _) = self.segments.last_key_value().expect("a segment");
        self.batches().last().map_or(base, |(_, frame)| frame.last_offset().next().0.max(base))
    }

    /// Whether every offset from `from` up to `end` still has its record.
    fn is_whole(&self, from: i64, end: i64) -> bool {
        let mut expected = from;
        for (_, frame) in self.batches() {
            if frame.base_offset().0 >= from && frame.base_offset().0 < end {
                let is_full = frame.records_count() == frame.last_offset_delta() + 1;
                if frame.base_offset().0 != expected || !is_full {
                    return false;
                }
                expected = frame.last_offset().next().0;
            }
        }
        expected == end
    }

    /// Replays up to `end`, optionally from a snapshot. Also returns each completed transaction with the base offset of
    /// its marker's segment.
    fn replay(
        &self,
        from: Option<(i64, &ProducerSnapshot)>,
        end: i64,
    ) -> (ProducerStateManager, Vec<(i64, CompletedTransaction)>) {
        let mut state = ProducerStateManager::new(i64::MAX);
        let mut ended = Vec::new();
        if let Some((offset, snapshot)) = from {
            state.load_snapshot(snapshot, Offset(offset), 0);
        }

        let begin = state.map_end_offset();
        for (segment, frame) in self.batches() {
            if frame.base_offset() >= begin && frame.base_offset().0 < end {
                let completed =
                    state.replay_batch(&frame).unwrap_or_else(|fault| panic!("{}: {fault}", self.name));
                ended.extend(completed.map(|completed| (segment, completed)));
            }
        }
        (state, ended)
    }
}

fn by_id(snapshot: &ProducerSnapshot) -> BTreeMap<ProducerId, ProducerEntry> {
    snapshot.entries.iter().map(|entry| (entry.producer_id, *entry)).collect()
}

#[test]
fn replaying_the_batches_reproduces_every_snapshot() {
    let mut from_empty_state = 0;
    let mut from_previous = 0;
    let mut producers = 0;
    for case in corpus::cases() {
        for partition in partitions(&case) {
            let mut before = None;
            for (&offset, snapshot) in &partition.snapshots {
                let name = &partition.name;
                let expected = by_id(snapshot);

                // A replay reproduces a snapshot only if neither compaction nor retention has removed a record from its range.
                if partition.is_whole(0, offset) {
                    let (state, _) = partition.replay(None, offset);
                    assert_eq!(by_id(&state.snapshot()), expected, "{name}, {offset} from nothing");
                    from_empty_state += 1;
                    producers += expected.len();
                }
                if let Some((from, earlier)) = before.filter(|&(from, _)| partition.is_whole(from, offset)) {
                    let (state, _) = partition.replay(Some((from, earlier)), offset);
                    assert_eq!(by_id(&state.snapshot()), expected, "{name}, {offset} from {from}");
                    from_previous += 1;
                }
                before = Some((offset, snapshot));
            }
        }
    }

    println!(
        "{from_empty_state} snapshots with {producers} producers from nothing, {from_previous} from another"
    );
    assert!(from_empty_state >= 90);
    assert!(from_previous >= 90);
    assert!(producers >= 3000);
}

#[test]
fn replaying_the_markers_reproduces_every_transaction_index() {
    let mut files = 0;
    let mut entries = 0;
    for case in corpus::cases() {
        for partition in partitions(&case) {
            if !partition.is_whole(0, partition.end()) {
                continue;
            }
            let (_, ended) = partition.replay(None, i64::MAX);
            for &base in partition.segments.keys() {
                let rebuilt: Vec<_> = ended
                    .iter()
                    .filter(|(segment, transaction)| *segment == base && transaction.is_aborted)
                    .map(|(_, transaction)| AbortedTransaction {
                        producer_id: transaction.producer_id,
                        first_offset: transaction.first_offset,
                        last_offset: transaction.last_offset,
                        last_stable_offset: transaction.last_stable_offset,
                    })
                    .collect();

                let file = partition.transaction_indexes.get(&base);
                let index = TransactionIndex::new(Offset(base), file.map_or(&[], |file| &file[..]));
                let stored: Vec<_> = index.entries().map(|entry| entry.expect("version 0")).collect();
                assert_eq!(rebuilt, stored, "{}, segment {base}", partition.name);
                files += usize::from(file.is_some());
                entries += stored.len();
            }
        }
    }

    println!("{files} files, {entries} entries");
    assert!(files >= 30);
    assert!(entries >= 300);
}

/// The state at the log end, built as at startup from the newest snapshot and the later batches.
fn at_end(partition: &Partition) -> ProducerStateManager {
    let newest = partition.snapshots.last_key_value().map(|(&offset, snapshot)| (offset, snapshot));
    let (mut state, _) = partition.replay(newest, i64::MAX);
    state.on_high_watermark_updated(Offset(partition.end()));
    state
}

#[test]
fn last_stable_offsets_match_those_that_brokers_reported() {
    let mut compared = 0;
    let mut held_back = 0;
    for case in corpus::cases() {
        let Some(offsets) = case.oracle_json("offsets.json") else { continue };
        for partition in partitions(&case) {
            let answer = &offsets[&partition.topic_partition];
            let end = partition.end();
            // The restarted broker may have ended a transaction before it responded.
            if answer["latest_read_uncommitted"].as_i64() != Some(end) {
                continue;
            }

            let log_start = answer["earliest"].as_i64().expect("an offset");
            let stable = at_end(&partition).last_stable_offset(Offset(end), Offset(log_start));
            assert_eq!(Some(stable.0), answer["latest_read_committed"].as_i64(), "{}", partition.name);
            compared += 1;
            held_back += usize::from(stable.0 < end);
        }
    }

    println!("{compared} partitions, {held_back} held back");
    assert!(compared >= 15);
    assert!(held_back >= 5);
}

/// The snapshots that the broker logged as deleted at startup. Only clean shutdowns count, because recovery deletes
/// more.
fn deleted_snapshots(case: &Case) -> Option<BTreeMap<String, BTreeSet<i64>>> {
    let log = case.oracle_text("restart-log.txt").filter(|_| case.info["stop"] == "clean")?;
    let mut deleted: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for line in log.lines() {
        let Some((_, path)) = line.split_once("Deleted producer state snapshot ") else { continue };
        let mut parts = path.trim().rsplit('/');
        let offset = parts.next().and_then(|name| name.strip_suffix(".snapshot")?.parse().ok());
        let directory = parts.next().expect("a directory");
        deleted.entry(directory.to_owned()).or_default().insert(offset.expect("a snapshot"));
    }
    Some(deleted)
}

#[test]
fn a_restart_removes_the_snapshots_that_brokers_removed() {
    let mut compared = 0;
    let mut removed = 0;
    for case in corpus::cases() {
        let Some(deleted) = deleted_snapshots(&case) else { continue };

        // Each line of this file is `topic partition offset`.
        let starts = fs::read_to_string(case.data_dirs[0].join("log-start-offset-checkpoint"));
        let starts = starts.unwrap_or_default();
        for partition in partitions(&case) {
            let (topic, number) = partition.topic_partition.rsplit_once('-').expect("a partition");
            let stored = starts.lines().find_map(|line| line.strip_prefix(&format!("{topic} {number} ")));
            let (&first, _) = partition.segments.first_key_value().expect("a segment");
            let log_start = stored.map_or(first, |start| start.parse().expect("an offset")).max(first);

            let mut snapshots: Vec<_> = partition.snapshots.keys().map(|&offset| Offset(offset)).collect();
            let bases: Vec<_> = partition.segments.keys().map(|&base| Offset(base)).collect();
            let mut removed_offsets = stray_snapshots(&snapshots, &bases);
            snapshots.retain(|offset| !removed_offsets.contains(offset));
            let mut state = ProducerStateManager::new(i64::MAX);
            let reload = state.plan_reload(&snapshots, Offset(log_start), Offset(partition.end()));
            removed_offsets.extend(reload.outside);
            let removed_offsets: BTreeSet<_> = removed_offsets.into_iter().map(|offset| offset.0).collect();

            let expected = deleted.get(&partition.topic_partition).cloned().unwrap_or_default();
            assert_eq!(removed_offsets, expected, "{}", partition.name);
            compared += 1;
            removed += removed_offsets.len();
        }
    }

    println!("{compared} partitions, {removed} snapshots removed");
    assert!(compared >= 50);
    assert!(removed >= 7);
}
