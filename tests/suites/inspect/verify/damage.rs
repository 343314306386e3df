//! Planted damage: changes to single bytes of real files, and an example of each kind of finding.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use redrive::inspect::verify::{FindingKind, Severity};
use redrive_tests::corpus;
use redrive_tests::logs::{BatchSpec, RecordSpec, reseal};
use redrive_tests::naive;
use redrive_tests::scale::scaled;

use super::orders::*;
use super::root::Root;

/// A cleanly shut down log directory with one partition of a corpus case.
fn partition_of(case: &str, partition: &str) -> Root {
    let dir = corpus::case(case).data_dirs[0].join(partition);
    let mut root = Root::default().clean();
    for entry in fs::read_dir(dir).expect("a partition") {
        let path = entry.expect("a file").path();
        let name = path.file_name().expect("a name").to_str().expect("text");
        root = root.file(&format!("{partition}/{name}"), fs::read(&path).expect("a readable file"));
    }
    root
}

/// The reference model of a segment's indexes: last offsets by byte position, and each new max timestamp with its offset.
struct IndexModel {
    batches: BTreeMap<u64, i64>,
    largest: BTreeSet<(i64, i64)>,
}

impl IndexModel {
    fn new(log: &[u8]) -> Self {
        let mut model = Self { batches: BTreeMap::new(), largest: BTreeSet::new() };
        let (mut at, mut largest) = (0, i64::MIN);
        while let Some(batch) = naive::next_batch(&log[at..], (log.len() - at) as u64).expect("a good log") {
            let last = batch.header.last_offset().expect("in range");
            model.batches.insert(at as u64, last);
            if batch.header.max_timestamp > largest {
                largest = batch.header.max_timestamp;
                model.largest.insert((largest, last));
            }
            at += batch.bytes.len();
        }
        model
    }

    /// Whether all entries of an index are valid and in order.
    fn is_valid(&self, name: &str, base: i64, file: &[u8]) -> bool {
        let number = |bytes: &[u8]| bytes.iter().fold(0u64, |value, &byte| value << 8 | u64::from(byte));
        let relative = |bytes: &[u8]| base + i64::from(number(bytes) as u32 as i32);
        if name.ends_with(".timeindex") {
            let entries: Vec<(i64, i64)> =
                file.chunks(12).map(|entry| (number(&entry[..8]) as i64, relative(&entry[8..]))).collect();
            entries.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 <= pair[1].1)
                && entries.iter().all(|entry| self.largest.contains(entry))
        } else {
            let entries: Vec<(i64, u64)> =
                file.chunks(8).map(|entry| (relative(&entry[..4]), number(&entry[4..]))).collect();
            entries.windows(2).all(|pair| pair[0].0 < pair[1].0 && pair[0].1 < pair[1].1)
                && entries.iter().all(|(last, position)| self.batches.get(position) == Some(last))
        }
    }
}

#[test]
fn a_changed_index_byte_is_reported_exactly_if_the_model_rejects_it() {
    let (mut changes, mut harmless) = (0, 0);
    for (case, partition) in
        [("txn-state-v0", "__transaction_state-0"), ("data-many-producers", ""), ("data-append-time", "")]
    {
        let partition = match partition {
            "" => partition_with_index(case),
            partition => partition.to_owned(),
        };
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
                    let mut damaged = root.clone();
                    damaged.0.get_mut(&name).expect("a file")[at] ^= mask;
                    let is_valid = model.is_valid(&name, base, &damaged.0[&name]);
                    let findings = damaged.findings_of(&name);
                    assert_eq!(
                        findings.is_empty(),
                        is_valid,
                        "{case} {name}, byte {at} ^ {mask}: {findings:?}"
                    );
                    changes += 1;
                    harmless += usize::from(is_valid);
                }
            }
            // A partial entry, then trailing zeros.
            let mut truncated = root.clone();
            let len = root.0[&name].len();
            if len > 0 {
                truncated.0.get_mut(&name).expect("a file").truncate(len - 1);
                assert!(
                    truncated.findings_of(&name).iter().any(|finding| finding.kind.name() == "index-size")
                );
            }
            let mut padded = root.clone();
            padded.0.get_mut(&name).expect("a file").extend([0; 24]);
            let [padding] = &padded.findings_of(&name)[..] else { panic!("{name}") };
            assert_eq!(padding.kind, FindingKind::Padding { bytes: 24 });
        }
    }
    println!("{changes} changes, {harmless} harmless");
    assert!(changes > 1000 && harmless < changes / 20, "{changes} {harmless}");
}

/// The smallest partition that has entries in an offset index.
fn partition_with_index(case: &str) -> String {
    let root = &corpus::case(case).data_dirs[0];
    let mut found: Vec<(u64, String)> = Vec::new();
    for entry in fs::read_dir(root).expect("a root").flatten().filter(|entry| entry.path().is_dir()) {
        let files = fs::read_dir(entry.path()).unwrap().flatten();
        let (mut bytes, mut has_index) = (0, false);
        for file in files {
            let len = file.metadata().expect("a file").len();
            bytes += len;
            has_index |= len > 0 && file.path().extension().is_some_and(|suffix| suffix == "index");
        }
        if has_index {
            found.push((bytes, entry.file_name().into_string().expect("text")));
        }
    }
    found.into_iter().min().expect("a partition with an index").1
}

/// Two values may be larger in a healthy log: the base offset of the last batch, which a gap may precede, and the start
/// offset of the first epoch, which DeleteRecords raises.
#[test]
fn a_changed_byte_of_a_log_snapshot_or_epoch_file_is_reported() {
    let partition = partition_with_index("data-many-producers");
    let root = partition_of("data-many-producers", &partition);
    let mut changes = 0;
    for (name, bytes) in &root.0 {
        let kind = name.rsplit('.').next().expect("a suffix");
        let step = match kind {
            "snapshot" => 7,
            "log" => 5,
            _ if name.ends_with("leader-epoch-checkpoint") => 1,
            _ => continue,
        };
        let last_batch = if kind == "log" {
            usize::try_from(*IndexModel::new(bytes).batches.keys().next_back().expect("a batch"))
                .expect("small")
        } else {
            bytes.len()
        };
        // Every byte of the last two batches, and a sample of the others.
        let positions = (0..bytes.len()).filter(|at| at % step == 0 || *at >= last_batch.saturating_sub(200));
        let exempt = if step == 1 { 6..7 } else { last_batch..last_batch + 8 };
        for at in positions.filter(|at| !exempt.contains(at)) {
            let mut damaged = root.clone();
            damaged.0.get_mut(name).expect("a file")[at] ^= 0x05;
            let report = damaged.verify();
            assert!(
                // A broker does without a snapshot that it cannot read.
                report.errors() > 0 || kind == "snapshot" && report.notes() > 0,
                "{name}, byte {at}: {:?}",
                report.all_findings().collect::<Vec<_>>()
            );
            changes += 1;
        }
    }
    assert!(changes > 500, "{changes}");
}

/// A label, the damaged directory, and the file and kind of each expected finding.
type Damage<'a> = (&'a str, Root, Vec<(&'a str, &'a str)>);

/// Reports every case whose findings differ from the expected ones.
fn check(cases: Vec<Damage<'_>>) {
    let mut wrong = Vec::new();
    for (label, root, expected) in cases {
        let report = root.verify();
        let found: Vec<(String, &str)> = report
            .all_findings()
            .map(|finding| {
                let path = finding.path.strip_prefix("/logs").expect("below the root");
                (path.to_str().expect("text").to_owned(), finding.kind.name())
            })
            .collect();
        let expected: Vec<_> = expected.into_iter().map(|(file, kind)| (file.to_owned(), kind)).collect();
        if found != expected {
            let messages: Vec<_> = report.all_findings().map(|finding| finding.to_string()).collect();
            wrong.push(format!("{label}: {found:?}, not {expected:?}: {messages:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The small log with one batch changed, under a valid checksum.
fn with_batch(number: usize, change: impl FnOnce(&mut BatchSpec)) -> Root {
    let mut specs = batches();
    change(&mut specs[number]);
    small().file(LOG, log(&specs))
}

#[test]
fn a_damaged_log_is_an_error_unless_its_tail_is_torn() {
    let whole = log(&batches());
    let (second, third) = positions();
    let (second, third) = (second as usize, third as usize);
    let with_bytes = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = whole.clone();
        change(&mut bytes);
        bytes
    };
    check(vec![
        ("nothing", small(), vec![]),
        ("a checksum", small().file(LOG, with_bytes(&|bytes| bytes[second + 70] ^= 1)), vec![(LOG, "crc")]),
        (
            "a length of 5 in the middle",
            small().file(
                LOG,
                with_bytes(&|bytes| bytes[second + 8..second + 12].copy_from_slice(&[0, 0, 0, 5])),
            ),
            vec![(LOG, "bad-frame")],
        ),
        (
            "trailing zeros after a clean shutdown",
            small().file(LOG, [&whole[..], &[0; 100]].concat()),
            vec![(LOG, "longer-than-data")],
        ),
        (
            "trailing zeros after a crash",
            small().crashed().file(LOG, [&whole[..], &[0; 100]].concat()),
            vec![(LOG, "torn-tail")],
        ),
        (
            "half a batch after a crash",
            small().crashed().file(LOG, [&whole[..], &data(4, 9, 3).encode()[..80]].concat()),
            vec![(LOG, "torn-tail")],
        ),
        (
            "a corrupt last batch that was flushed",
            small().crashed().file(LOG, with_bytes(&|bytes| bytes[third + 66] ^= 1)),
            vec![
                (LOG, "crc"),
                (SNAPSHOT, "snapshot-beyond-log"),
                ("recovery-point-offset-checkpoint", "checkpoint-beyond-log"),
                ("replication-offset-checkpoint", "checkpoint-beyond-log"),
            ],
        ),
        (
            "a bad batch before a good one, after a crash",
            small().crashed().file(LOG, with_bytes(&|bytes| bytes[second + 70] ^= 1)),
            vec![(LOG, "crc")],
        ),
        (
            "a flushed log that lost its end",
            small().file(LOG, whole[..third].to_vec()),
            vec![
                (INDEX, "index-beyond-log"),
                (SNAPSHOT, "snapshot-beyond-log"),
                ("recovery-point-offset-checkpoint", "checkpoint-beyond-log"),
                ("replication-offset-checkpoint", "checkpoint-beyond-log"),
            ],
        ),
    ]);
}

#[test]
fn each_record_after_the_last_offset_of_its_batch_is_reported() {
    check(vec![(
        "five records",
        Root::default().clean().file(LOG, {
            BatchSpec { last_offset_delta: Some(0), ..data(0, -1, 5) }.with(|batch| batch.attributes = 0)
        }),
        vec![
            ("orders-0", "missing-indexes"),
            ("orders-0", "missing-indexes"),
            (LOG, "record-beyond-batch"),
            (LOG, "record-beyond-batch"),
            (LOG, "record-beyond-batch"),
            (LOG, "record-beyond-batch"),
        ],
    )]);
}

#[test]
fn inconsistent_batch_fields_are_reported() {
    let two = |change: &dyn Fn(&mut [RecordSpec])| {
        with_batch(0, |batch| {
            batch.last_offset_delta = Some(1);
            batch.max_timestamp = Some(TIME);
            change(&mut batch.records);
        })
    };
    let mut sealed = log(&batches());
    sealed[23..27].copy_from_slice(&0i32.to_be_bytes());
    let first = usize::try_from(positions().0).expect("small");
    reseal(&mut sealed[..first]);
    check(vec![
        (
            "a record beyond the last offset",
            small().file(LOG, sealed),
            vec![(LOG, "record-beyond-batch"), (TIME_INDEX, "time-entry-false")],
        ),
        (
            "decreasing record offsets",
            two(&|records| records[1].offset_delta = 0),
            vec![(LOG, "offset-goes-back")],
        ),
        ("a later record", two(&|records| records[1].timestamp_delta = 5), vec![(LOG, "max-timestamp")]),
        (
            "a transaction without a producer",
            with_batch(0, |batch| (batch.producer_id, batch.producer_epoch) = (-1, -1)),
            vec![(LOG, "header-field"), (SNAPSHOT, "snapshot-differs")],
        ),
        (
            "a producer without an epoch",
            with_batch(0, |batch| batch.producer_epoch = -1),
            vec![(LOG, "header-field"), (SNAPSHOT, "snapshot-differs")],
        ),
        (
            "a marker with a sequence",
            with_batch(1, |batch| batch.base_sequence = 5),
            vec![(LOG, "header-field")],
        ),
        (
            "a marker with half a value",
            with_batch(1, |batch| batch.records[0].value = Some(vec![0; 3])),
            // The batch after it has moved.
            vec![(INDEX, "index-entry-false"), (LOG, "control-record"), (LOG, "producer")],
        ),
        (
            "a payload without records",
            with_batch(0, |batch| {
                batch.records_count = Some(0);
                batch.last_offset_delta = Some(1);
            }),
            vec![(LOG, "payload-of-no-records")],
        ),
        (
            "a batch outside of its transaction",
            small().file(
                LOG,
                log(&[batches()[0].clone(), data(2, 7, 1).with_spec(|batch| batch.attributes = 0)]),
            ),
            vec![
                (INDEX, "index-beyond-log"),
                (LOG, "producer"),
                (SNAPSHOT, "snapshot-beyond-log"),
                ("recovery-point-offset-checkpoint", "checkpoint-beyond-log"),
                ("replication-offset-checkpoint", "checkpoint-beyond-log"),
            ],
        ),
        (
            "an older leader epoch",
            with_batch(0, |batch| batch.partition_leader_epoch = 1),
            vec![(LOG, "epoch-mismatch"), (LOG, "epoch-goes-back")],
        ),
        (
            "an epoch that the checkpoint does not know",
            with_batch(2, |batch| batch.partition_leader_epoch = 4),
            vec![(LOG, "epoch-mismatch")],
        ),
        (
            "offsets that repeat",
            with_batch(2, |batch| batch.base_offset = 2),
            vec![
                (INDEX, "index-beyond-log"),
                (LOG, "offset-goes-back"),
                (SNAPSHOT, "snapshot-beyond-log"),
                ("recovery-point-offset-checkpoint", "checkpoint-beyond-log"),
                ("replication-offset-checkpoint", "checkpoint-beyond-log"),
            ],
        ),
    ]);
}

#[test]
fn a_missing_leader_epoch_is_a_note_only_if_recovery_adds_it() {
    let batch = |offset, epoch| {
        BatchSpec { partition_leader_epoch: epoch, ..BatchSpec::single(offset, vec![], None) }.encode()
    };
    let log = "t-0/00000000000000000000.log";
    let crashed = |epochs: &str, recovery_point: i64| {
        Root::default()
            .file(log, [batch(0, 1), batch(1, 3)].concat())
            .file("t-0/leader-epoch-checkpoint", epochs)
            .file("recovery-point-offset-checkpoint", format!("0\n1\nt 0 {recovery_point}\n"))
    };
    for (root, severity) in [
        (crashed("0\n1\n1 0\n", 1), Severity::Note),
        (crashed("0\n1\n1 0\n", 1).clean(), Severity::Error),
        (crashed("0\n1\n1 0\n", 2), Severity::Error),
        (crashed("0\n2\n1 0\n4 1\n", 1), Severity::Error),
    ] {
        let found = root.findings_of(log).into_iter().find(|finding| finding.kind.name() == "epoch-mismatch");
        let found = found.map(|finding| (finding.severity, finding.is_repaired_at_start));
        assert_eq!(found, Some((severity, severity == Severity::Note)));
    }
}

trait With {
    fn with(self, change: impl FnOnce(&mut BatchSpec)) -> Vec<u8>;
    fn with_spec(self, change: impl FnOnce(&mut BatchSpec)) -> BatchSpec;
}

impl With for BatchSpec {
    fn with(self, change: impl FnOnce(&mut BatchSpec)) -> Vec<u8> {
        self.with_spec(change).encode()
    }

    fn with_spec(mut self, change: impl FnOnce(&mut BatchSpec)) -> BatchSpec {
        change(&mut self);
        self
    }
}

#[test]
fn index_entries_that_contradict_the_log_are_reported() {
    let (second, third) = positions();
    let with_index = |entries: &[(i32, i32)]| small().file(INDEX, index(entries));
    let with_time = |entries: &[(i64, i32)]| small().file(TIME_INDEX, time_index(entries));
    check(vec![
        ("duplicate", with_index(&[(2, second), (2, second)]), vec![(INDEX, "index-order")]),
        ("backward", with_index(&[(3, third), (2, second)]), vec![(INDEX, "index-order")]),
        ("no batch begins there", with_index(&[(2, second + 1)]), vec![(INDEX, "index-entry-false")]),
        ("a batch of other offsets", with_index(&[(1, second)]), vec![(INDEX, "index-entry-false")]),
        ("beyond", with_index(&[(9, 9999)]), vec![(INDEX, "index-beyond-log")]),
        ("below", with_index(&[(-1, second)]), vec![(INDEX, "index-below-segment")]),
        // As brokers before 4.0 write it for an append of several batches.
        ("the last of several batches", with_index(&[(3, second)]), vec![(INDEX, "index-entry-early")]),
        ("an offset that no batch ends at", with_index(&[(7, second)]), vec![(INDEX, "index-beyond-log")]),
        (
            "zeros in between",
            with_index(&[(2, second), (0, 0), (3, third)]),
            vec![(INDEX, "index-order"), (INDEX, "index-entry-false")],
        ),
        ("another time", with_time(&[(TIME + 1, 1)]), vec![(TIME_INDEX, "time-entry-false")]),
        (
            "not the first batch with the timestamp",
            with_time(&[(TIME, 2)]),
            vec![(TIME_INDEX, "time-entry-false")],
        ),
        ("inside of the batch", with_time(&[(TIME, 0)]), vec![(TIME_INDEX, "time-entry-inside")]),
        ("duplicate timestamp", with_time(&[(TIME, 1), (TIME, 1)]), vec![(TIME_INDEX, "index-order")]),
        ("beyond the log", with_time(&[(TIME, 1), (TIME + 5, 8)]), vec![(TIME_INDEX, "index-beyond-log")]),
        ("below the base", with_time(&[(TIME, -1)]), vec![(TIME_INDEX, "index-below-segment")]),
    ]);
    // A first record with timestamp 0 has an all-zero entry.
    let epoch = BatchSpec { base_timestamp: 0, ..BatchSpec::single(0, b"k".to_vec(), None) };
    let root = Root::default().clean().file(LOG, epoch.encode()).file(INDEX, *b"");
    check(vec![
        ("one", root.clone().file(TIME_INDEX, time_index(&[(0, 0)])), vec![]),
        ("two", root.file(TIME_INDEX, time_index(&[(0, 0), (0, 0)])), vec![(TIME_INDEX, "padding")]),
    ]);
}

#[test]
fn transaction_index_entries_that_contradict_the_log_are_reported() {
    let with = |change: &dyn Fn(&mut Vec<Aborted>)| {
        let mut entries = ABORTED.to_vec();
        change(&mut entries);
        with_aborts(Some(txn_index(&entries)))
    };
    let whole = txn_index(&ABORTED);
    let missing = (TXN_INDEX, "aborted-transaction-missing");
    let is_false = (TXN_INDEX, "aborted-transaction-false");
    let too_large = (TXN_INDEX, "stable-offset-too-large");
    check(vec![
        ("nothing", with(&|_| {}), vec![]),
        ("no file", with_aborts(None), vec![(TXN_INDEX, "missing-transaction-index")]),
        ("an empty file", with_aborts(Some(Vec::new())), vec![missing, missing]),
        (
            "33 bytes",
            with_aborts(Some(whole[..33].to_vec())),
            vec![(TXN_INDEX, "index-size"), missing, missing],
        ),
        (
            "version 1",
            with_aborts(Some([&[0, 1], &whole[2..]].concat())),
            vec![missing, (TXN_INDEX, "transaction-index-version")],
        ),
        ("below the base", with(&|all| all[0].2 = -1), vec![(TXN_INDEX, "index-below-segment")]),
        ("without the last", with(&|all| all.truncate(1)), vec![missing]),
        ("another producer", with(&|all| all[0].0 = 8), vec![missing, is_false]),
        ("begun too late", with(&|all| all[0].1 = 1), vec![missing, is_false]),
        ("begun too early", with(&|all| all[1].1 = 5), vec![missing, is_false]),
        ("a committed transaction", with(&|all| all.insert(1, (8, 3, 4, 5))), vec![is_false]),
        ("twice", with(&|all| all.push(all[1])), vec![(TXN_INDEX, "index-order")]),
        ("after the log end", with(&|all| all.push((9, 5, 8, 9))), vec![is_false]),
        ("stable offset too large", with(&|all| all[1].3 = 8), vec![too_large]),
        ("stable offset too small", with(&|all| all[1].3 = 4), vec![(TXN_INDEX, "stable-offset-too-small")]),
    ]);
    let [first, _] = &with(&|all| all[0].0 = 8).findings_of(TXN_INDEX)[..] else { panic!("two") };
    assert_eq!(first.offset, Some(redrive::types::Offset(2)));
    assert!(first.to_string().ends_with("no entry for the aborted transaction of producer 7 from offset 0"));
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
                let mut damaged = root.clone();
                damaged.0.get_mut(&name).expect("a file")[at] ^= 0x05;
                assert!(!damaged.findings_of(&name).is_empty(), "{case} {name}, byte {at}");
                changes += 1;
            }
            let mut without = root.clone();
            without.0.remove(&name);
            let kinds: Vec<_> =
                without.findings_of(&name).iter().map(|finding| finding.kind.name()).collect();
            assert_eq!(kinds, ["missing-transaction-index"], "{case} {name}");
        }
    }
    assert!(changes > scaled(70, 500), "{changes}");
}

#[test]
fn snapshots_that_contradict_the_log_are_reported() {
    let with = |change: &dyn Fn(&mut Vec<Producer>)| {
        let mut producers = PRODUCERS.to_vec();
        change(&mut producers);
        small().file(SNAPSHOT, snapshot(&producers))
    };
    let differs = vec![(SNAPSHOT, "snapshot-differs")];
    let mut cases = vec![
        ("another epoch", with(&|producers| producers[0].1 = 1), differs.clone()),
        ("another sequence", with(&|producers| producers[0].2 = 2), differs.clone()),
        ("another offset", with(&|producers| producers[0].3 = 2), differs.clone()),
        ("another delta", with(&|producers| producers[0].4 = 0), differs.clone()),
        ("another time", with(&|producers| producers[0].5 += 1), differs.clone()),
        ("another coordinator", with(&|producers| producers[0].6 = 4), differs.clone()),
        ("a transaction that ended", with(&|producers| producers[0].7 = 0), differs.clone()),
        ("a transaction that did not", with(&|producers| producers[1].7 = -1), differs.clone()),
        (
            "an offset above its own",
            with(&|producers| producers[1].3 = 4),
            vec![(SNAPSHOT, "snapshot-entry")],
        ),
        ("twice", with(&|producers| producers.push(producers[0])), vec![(SNAPSHOT, "repeated-producer")]),
        (
            "an unknown producer",
            with(&|producers| producers.push((9, 0, 0, 2, 0, TIME, -1, -1))),
            vec![(SNAPSHOT, "producer-not-in-log")],
        ),
        (
            "without an idle one",
            with(&|producers| *producers = vec![PRODUCERS[1]]),
            vec![(SNAPSHOT, "producers-missing")],
        ),
        (
            "without an open one",
            with(&|producers| *producers = vec![PRODUCERS[0]]),
            vec![(SNAPSHOT, "open-transaction-missing")],
        ),
        (
            "version 2",
            small().file(SNAPSHOT, [&[0, 2][..], &snapshot(&PRODUCERS)[2..]].concat()),
            vec![(SNAPSHOT, "snapshot")],
        ),
    ];
    let inside = "orders-0/00000000000000000001.snapshot";
    cases.push(("in a batch", small().file(inside, snapshot(&[])), vec![(inside, "snapshot-inside-batch")]));
    check(cases);
    // After compaction, a snapshot may be newer than the log but not older.
    let cleaned = with_batch(1, |batch| *batch = BatchSpec { base_offset: 1, ..batch.clone() });
    assert!(cleaned.verify().errors() > 0, "the marker overlaps the first batch");
    let cleaned = |producers: &[Producer]| {
        let batches =
            [BatchSpec { base_offset: 1, ..data(1, 7, 1) }, batches()[1].clone(), batches()[2].clone()];
        small().file(LOG, log(&batches)).file(INDEX, *b"").file(SNAPSHOT, snapshot(producers))
    };
    let (mut older, mut newer) = (PRODUCERS, PRODUCERS);
    (older[0].2, older[0].3, older[0].4) = (0, 0, 0);
    (newer[0].2, newer[0].3) = (2, 2);
    check(vec![
        ("newer than the log", cleaned(&newer), vec![]),
        ("older than the log", cleaned(&older), vec![(SNAPSHOT, "snapshot-differs")]),
    ]);
}

#[test]
fn malformed_checkpoints_and_foreign_names_are_reported() {
    let recovery = "recovery-point-offset-checkpoint";
    let log_start = "log-start-offset-checkpoint";
    let checkpoint = |text: &'static str| small().file(recovery, text.as_bytes());
    check(vec![
        ("version", checkpoint("1\n0\n"), vec![(recovery, "checkpoint")]),
        ("twice", checkpoint("0\n2\norders 0 3\norders 0 4\n"), vec![(recovery, "repeated-partition")]),
        ("negative", checkpoint("0\n1\norders 0 -1\n"), vec![(recovery, "negative-offset")]),
        ("beyond", checkpoint("0\n1\norders 0 5\n"), vec![(recovery, "checkpoint-beyond-log")]),
        ("empty", checkpoint(""), vec![]),
        (
            "start",
            small().file(log_start, *b"0\n1\norders 0 9\n"),
            vec![("orders-0", "ends-below-log-start")],
        ),
        ("meta", small().file("meta.properties", *b"version=x\n"), vec![("meta.properties", "identity")]),
        (
            "id",
            small().file("orders-0/partition.metadata", *b"version: 0\ntopic_id: x\n"),
            vec![("orders-0/partition.metadata", "identity")],
        ),
        ("epochs", small().file(EPOCHS, *b"0\n1\n0 x\n"), vec![(EPOCHS, "checkpoint")]),
        ("not rising", small().file(EPOCHS, *b"0\n2\n0 0\n0 2\n"), vec![(EPOCHS, "epochs-not-rising")]),
        ("beyond", small().file(EPOCHS, *b"0\n2\n0 0\n1 5\n"), vec![(EPOCHS, "epoch-beyond-log")]),
        ("at the end", small().file(EPOCHS, *b"0\n2\n0 0\n1 4\n"), vec![]),
        (
            "leftover",
            small().file("orders-0/00000000000000000000.log.deleted", *b"x"),
            vec![("orders-0/00000000000000000000.log.deleted", "leftover")],
        ),
        (
            "tmp",
            small().file("orders-0/leader-epoch-checkpoint.tmp", *b"x"),
            vec![("orders-0/leader-epoch-checkpoint.tmp", "leftover")],
        ),
        ("foreign", small().file("orders-0/notes.txt", *b"x"), vec![("orders-0/notes.txt", "foreign-name")]),
        ("short", small().file("orders-0/42.log", *b""), vec![("orders-0/42.log", "misleading-name")]),
        (
            "alone",
            small().file("orders-0/00000000000000000042.index", *b""),
            vec![("orders-0/00000000000000000042.index", "no-segment")],
        ),
        (
            "stray",
            small().file("orders-1.0123456789abcdef-stray/x", *b""),
            vec![("orders-1.0123456789abcdef-stray", "passed-over")],
        ),
        ("foreign directory", small().file("lost+found/x", *b""), vec![("lost+found", "foreign-name")]),
    ]);
}

#[test]
fn findings_beyond_twenty_per_file_are_only_counted() {
    let entries: Vec<_> = (0..1000).map(|number| (number + 100, number + 5000)).collect();
    let report = small().file(INDEX, index(&entries)).verify();
    assert_eq!(report.all_findings().count(), 20);
    let left_out: Vec<_> = report.all_left_out().collect();
    assert_eq!((left_out.len(), left_out[0].errors, left_out[0].notes), (1, 980, 0));
    assert_eq!((report.errors(), report.notes()), (1000, 0));
    assert!(report.all_findings().all(|finding| finding.severity == Severity::Error));
}

#[test]
fn a_high_watermark_at_the_start_of_a_lost_last_segment_does_not_excuse_the_loss() {
    let [first, marker, _] = batches();
    let root = small()
        .file(LOG, log(&[first, marker]))
        .without(INDEX)
        .without(TIME_INDEX)
        .file("replication-offset-checkpoint", "0\n1\norders 0 3\n");
    let report = root.verify();
    let mut errors = report.all_findings().filter(|finding| finding.severity == Severity::Error);
    assert!(errors.any(|finding| finding.kind.name() == "checkpoint-beyond-log"));
}

#[test]
fn a_log_closed_after_its_last_batch_is_an_error_unless_a_truncation_explains_every_file() {
    const CLEANER: &str = "cleaner-offset-checkpoint";
    let truncated = small()
        .without(SNAPSHOT)
        .file("orders-0/00000000000000000009.snapshot", snapshot(&PRODUCERS))
        .file("recovery-point-offset-checkpoint", "0\n1\norders 0 9\n")
        .file(CLEANER, "0\n1\norders 0 0\n");
    let report = truncated.verify();
    let findings = report.all_findings().map(|finding| (finding.severity, finding.kind.name()));
    assert_eq!(Vec::from_iter(findings), [(Severity::Note, "uncertain-end")]);

    let with = |name, bytes: &[u8]| truncated.clone().file(name, bytes);
    for (why, root) in [
        ("the log was never compacted", truncated.clone().without(CLEANER)),
        ("the cleaner stopped at a later segment", with(CLEANER, b"0\n1\norders 0 4\n")),
        ("a later segment has left its index", with("orders-0/00000000000000000004.index", b"")),
        ("an index points past the end", with(TIME_INDEX, &time_index(&[(TIME, 1), (TIME + 1, 8)]))),
        ("the high watermark is later still", with("replication-offset-checkpoint", b"0\n1\norders 0 10\n")),
        (
            "the first segment is lost too",
            Root::default()
                .clean()
                .file("orders-0/00000000000000000004.log", log(&[data(4, 7, 2)]))
                .file("orders-0/00000000000000000009.snapshot", snapshot(&PRODUCERS))
                .file(EPOCHS, "0\n1\n0 0\n")
                .file("log-start-offset-checkpoint", "0\n0\n")
                .file("recovery-point-offset-checkpoint", "0\n1\norders 0 9\n")
                .file(CLEANER, "0\n1\norders 0 0\n"),
        ),
        ("the shutdown was not clean", truncated.clone().crashed()),
    ] {
        assert!(root.verify().errors() > 0, "{why}");
    }
}
