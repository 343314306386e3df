//! Changes to single bytes of real brokers' files are reported, unless the file is still valid.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

use redrive::internals::verify::FindingKind;
use redrive_tests::corpus;
use redrive_tests::files::{files_in, paths_in, read_tree};
use redrive_tests::naive;
use redrive_tests::scale::scaled;

use super::root::Root;

const OFFSET_ENTRY_BYTES: usize = 8;
const TIME_ENTRY_BYTES: usize = 12;

/// A cleanly shut down log directory with one partition of a corpus case.
fn partition_of(case: &str, partition: &str) -> Root {
    let files = read_tree(&corpus::case(case).data_dirs[0].join(partition));
    files.into_iter().fold(Root::default().clean(), |root, (name, bytes)| {
        root.file(&format!("{partition}/{}", name.display()), bytes)
    })
}

/// The entries that the indexes of a segment may have.
struct IndexModel {
    /// The last offset of each batch, by its byte position.
    batches: BTreeMap<u64, i64>,
    /// The max timestamp and the last offset of each batch that raises the segment's max timestamp.
    time_entries: BTreeSet<(i64, i64)>,
}

impl IndexModel {
    fn new(log: &[u8]) -> Self {
        let mut model = Self { batches: BTreeMap::new(), time_entries: BTreeSet::new() };
        let mut at = 0;
        let mut largest = i64::MIN;
        while let Some(batch) = naive::next_batch(&log[at..], (log.len() - at) as u64).expect("a good log") {
            let last = batch.header.last_offset().expect("in range");
            model.batches.insert(at as u64, last);
            if batch.header.max_timestamp > largest {
                largest = batch.header.max_timestamp;
                model.time_entries.insert((largest, last));
            }
            at += batch.bytes.len();
        }
        model
    }

    /// Whether all entries of an index are valid and in order.
    fn is_valid(&self, name: &str, base: i64, file: &[u8]) -> bool {
        if name.ends_with(".timeindex") {
            self.is_valid_time_index(base, file)
        } else {
            self.is_valid_offset_index(base, file)
        }
    }

    fn is_valid_time_index(&self, base: i64, file: &[u8]) -> bool {
        let decode = |entry: &[u8]| {
            let (timestamp, offset) = entry.split_at(size_of::<i64>());
            (big_endian(timestamp) as i64, absolute_offset(base, offset))
        };
        let entries: Vec<_> = file.chunks(TIME_ENTRY_BYTES).map(decode).collect();

        let is_ordered = entries.is_sorted_by(|(time, offset), (next_time, next_offset)| {
            time < next_time && offset <= next_offset
        });
        is_ordered && entries.iter().all(|entry| self.time_entries.contains(entry))
    }

    fn is_valid_offset_index(&self, base: i64, file: &[u8]) -> bool {
        let decode = |entry: &[u8]| {
            let (offset, position) = entry.split_at(size_of::<i32>());
            (absolute_offset(base, offset), big_endian(position))
        };
        let entries: Vec<_> = file.chunks(OFFSET_ENTRY_BYTES).map(decode).collect();

        let is_ordered = entries.is_sorted_by(|(offset, position), (next_offset, next_position)| {
            offset < next_offset && position < next_position
        });
        is_ordered && entries.iter().all(|(offset, position)| self.batches.get(position) == Some(offset))
    }
}

fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |value, &byte| value << 8 | u64::from(byte))
}

/// Decodes the offset of an index entry, which is signed and relative to the segment's base offset.
fn absolute_offset(base: i64, relative: &[u8]) -> i64 {
    base + i64::from(big_endian(relative) as i32)
}

#[test]
fn a_changed_index_byte_is_reported_exactly_if_the_model_rejects_it() {
    let mut changes = 0;
    let mut harmless = 0;
    for (case, partition) in [
        ("txn-state-v0", "__transaction_state-0".to_owned()),
        ("data-many-producers", partition_with_index("data-many-producers")),
        ("data-append-time", partition_with_index("data-append-time")),
    ] {
        let root = partition_of(case, &partition);
        assert_eq!(root.verify().errors() + root.verify().notes(), 0, "{case}");

        let indexes = root.0.keys().filter(|name| name.ends_with("index") && !name.ends_with("txnindex"));
        for name in indexes.cloned().collect::<Vec<_>>() {
            let (stem, _) = name.rsplit_once('.').expect("a suffix");
            let base: i64 = stem[stem.len() - 20..].parse().expect("an offset");
            let model = IndexModel::new(&root.0[&format!("{stem}.log")]);
            assert!(model.is_valid(&name, base, &root.0[&name]), "{case} {name}");

            for at in 0..root.0[&name].len() {
                for mask in [0x01, 0x04, 0x80, 0xff] {
                    let damaged = root.flipped(&name, at, mask);
                    let is_valid = model.is_valid(&name, base, &damaged.0[&name]);
                    let findings = damaged.findings_of(&name);
                    let what = format!("{case} {name}, byte {at} ^ {mask}: {findings:?}");
                    assert_eq!(findings.is_empty(), is_valid, "{what}");
                    changes += 1;
                    harmless += usize::from(is_valid);
                }
            }
            check_wrong_sizes(&root, &name);
        }
    }

    println!("{changes} changes, {harmless} harmless");
    assert!(changes > 1000 && harmless < changes / 20, "{changes} {harmless}");
}

/// Checks that a partial entry and trailing zeros in the index `name` are reported.
fn check_wrong_sizes(root: &Root, name: &str) {
    let mut truncated = root.clone();
    if truncated.0.get_mut(name).expect("a file").pop().is_some() {
        assert!(truncated.findings_of(name).iter().any(|finding| finding.kind.name() == "index-size"));
    }

    // 24 bytes are a whole number of entries in either index.
    let mut padded = root.clone();
    padded.0.get_mut(name).expect("a file").extend([0; 24]);
    let [padding] = &padded.findings_of(name)[..] else { panic!("{name}") };
    assert_eq!(padding.kind, FindingKind::Padding { bytes: 24 });
}

/// The smallest partition that has entries in an offset index.
fn partition_with_index(case: &str) -> String {
    let len = |path: &PathBuf| path.metadata().expect("a file").len();
    let has_index = |dir: &PathBuf| dir.is_dir() && files_in(dir, "index").iter().any(|index| len(index) > 0);
    let partitions = paths_in(&corpus::case(case).data_dirs[0]).into_iter().filter(has_index);
    let smallest = partitions.min_by_key(|dir| paths_in(dir).iter().map(len).sum::<u64>());
    smallest.expect("a partition with an index").file_name().expect("a name").display().to_string()
}

/// The byte positions to change in a segment, a snapshot or a leader epoch file. Other files have none.
///
/// Two values may be larger in a healthy log: the base offset of the last batch, which a gap may precede, and the start
/// offset of the first epoch, which DeleteRecords raises.
fn positions_to_change(name: &str, bytes: &[u8]) -> Vec<usize> {
    // The last digit of "0\n1\n0 0", after the version, the count and the epoch.
    const FIRST_EPOCH_START: usize = 6;

    let all = 0..bytes.len();
    if name.ends_with(".log") {
        // Every byte from 200 before the last batch, and every fifth of the others.
        let last_batch = *IndexModel::new(bytes).batches.keys().next_back().expect("a batch") as usize;
        let base_offset: Range<usize> = last_batch..last_batch + 8;
        let sample = all.filter(|at| at % 5 == 0 || at + 200 >= last_batch);
        sample.filter(|at| !base_offset.contains(at)).collect()
    } else if name.ends_with(".snapshot") {
        all.filter(|at| at % 7 == 0 || at + 200 >= bytes.len()).collect()
    } else if name.ends_with("leader-epoch-checkpoint") {
        all.filter(|at| *at != FIRST_EPOCH_START).collect()
    } else {
        Vec::new()
    }
}

#[test]
fn a_changed_byte_of_a_log_snapshot_or_epoch_file_is_reported() {
    let partition = partition_with_index("data-many-producers");
    let root = partition_of("data-many-producers", &partition);

    let mut changes = 0;
    for (name, bytes) in &root.0 {
        for at in positions_to_change(name, bytes) {
            let report = root.flipped(name, at, 0x05).verify();
            assert!(
                // A broker does without a snapshot that it cannot read.
                report.errors() > 0 || name.ends_with(".snapshot") && report.notes() > 0,
                "{name}, byte {at}: {:?}",
                report.all_findings().collect::<Vec<_>>()
            );
            changes += 1;
        }
    }
    assert!(changes > 500, "{changes}");
}

#[test]
fn a_changed_byte_of_a_real_transaction_index_is_reported() {
    let mut changes = 0;
    for (case, partition) in
        [("data-mixed", "events-0"), ("data-hanging", "hang-0"), ("data-mixed-3.9.1", "events-1")]
    {
        let root = partition_of(case, partition);
        let indexes: Vec<String> =
            root.0.keys().filter(|name| name.ends_with(".txnindex")).cloned().collect();
        for name in indexes {
            assert_eq!(root.findings_of(&name), [], "{case} {name}");

            for at in (0..root.0[&name].len()).step_by(scaled(21, 3)) {
                assert!(
                    !root.flipped(&name, at, 0x05).findings_of(&name).is_empty(),
                    "{case} {name}, byte {at}"
                );
                changes += 1;
            }

            let without = root.clone().without(&name);
            let kinds: Vec<_> =
                without.findings_of(&name).iter().map(|finding| finding.kind.name()).collect();
            assert_eq!(kinds, ["missing-transaction-index"], "{case} {name}");
        }
    }
    assert!(changes > scaled(70, 500), "{changes}");
}
