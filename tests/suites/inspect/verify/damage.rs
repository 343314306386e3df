//! Planted damage: an example of each kind of finding, mostly as one change to [`small`].

use std::ops::Range;

use redrive::internals::verify::Severity;
use redrive_tests::logs::{BatchSpec, RecordSpec, reseal};

use super::orders::*;
use super::root::{Root, found};

// Byte positions in a batch, whose header has 61 bytes.
const LAST_OFFSET_DELTA: Range<usize> = 23..27;
const IN_DATA_RECORD: usize = 66;
const IN_MARKER_RECORD: usize = 70;

/// A label, the damaged directory, and the file and kind of each expected finding.
type Damage<'a> = (&'a str, Root, Vec<(&'a str, &'a str)>);

/// Reports every case whose findings differ from the expected ones.
fn check(cases: Vec<Damage<'_>>) {
    let mut wrong = Vec::new();
    for (label, root, expected) in cases {
        let report = root.verify();
        let found = found(&report);
        let expected: Vec<_> = expected.into_iter().map(|(file, kind)| (file.to_owned(), kind)).collect();
        if found != expected {
            let messages: Vec<_> = report.all_findings().map(|finding| finding.to_string()).collect();
            wrong.push(format!("{label}: {found:?}, not {expected:?}: {messages:#?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// These findings, and those of the files that describe the lost end of [`small`].
fn with_lost_end<'a>(findings: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    let beyond_the_log = [
        (SNAPSHOT, "snapshot-beyond-log"),
        (RECOVERY_POINTS, "checkpoint-beyond-log"),
        (HIGH_WATERMARKS, "checkpoint-beyond-log"),
    ];
    [findings, &beyond_the_log].concat()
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
    let second = second as usize;
    let third = third as usize;
    let mut too_short = whole.clone();
    too_short[second + 8..second + 12].copy_from_slice(&[0, 0, 0, 5]);

    check(vec![
        ("nothing", small(), vec![]),
        ("a checksum", small().flipped(LOG, second + IN_MARKER_RECORD, 1), vec![(LOG, "crc")]),
        ("a length of 5 in the middle", small().file(LOG, too_short), vec![(LOG, "bad-frame")]),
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
            small().crashed().flipped(LOG, third + IN_DATA_RECORD, 1),
            with_lost_end(&[(LOG, "crc")]),
        ),
        (
            "a bad batch before a good one, after a crash",
            small().crashed().flipped(LOG, second + IN_MARKER_RECORD, 1),
            vec![(LOG, "crc")],
        ),
        (
            "a flushed log that lost its end",
            small().file(LOG, whole[..third].to_vec()),
            with_lost_end(&[(INDEX, "index-beyond-log")]),
        ),
    ]);
}

#[test]
fn each_record_after_the_last_offset_of_its_batch_is_reported() {
    check(vec![(
        "five records",
        Root::default()
            .clean()
            .file(LOG, BatchSpec { last_offset_delta: Some(0), attributes: 0, ..data(0, -1, 5) }.encode()),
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
    let with_records = |change: &dyn Fn(&mut [RecordSpec])| {
        with_batch(0, |batch| {
            batch.last_offset_delta = Some(1);
            batch.max_timestamp = Some(TIME);
            change(&mut batch.records);
        })
    };

    let mut ends_early = log(&batches());
    ends_early[LAST_OFFSET_DELTA].copy_from_slice(&0i32.to_be_bytes());
    let first = usize::try_from(positions().0).expect("small");
    reseal(&mut ends_early[..first]);

    check(vec![
        (
            "a record beyond the last offset",
            small().file(LOG, ends_early),
            vec![(LOG, "record-beyond-batch"), (TIME_INDEX, "time-entry-false")],
        ),
        (
            "decreasing record offsets",
            with_records(&|records| records[1].offset_delta = 0),
            vec![(LOG, "offset-goes-back")],
        ),
        (
            "a later record",
            with_records(&|records| records[1].timestamp_delta = 5),
            vec![(LOG, "max-timestamp")],
        ),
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
            small().file(LOG, log(&[batches()[0].clone(), BatchSpec { attributes: 0, ..data(2, 7, 1) }])),
            with_lost_end(&[(INDEX, "index-beyond-log"), (LOG, "producer")]),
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
            with_lost_end(&[(INDEX, "index-beyond-log"), (LOG, "offset-goes-back")]),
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
            .file(RECOVERY_POINTS, format!("0\n1\nt 0 {recovery_point}\n"))
    };

    // The second batch has epoch 3. Recovery adds it if it reads that batch and knows no later epoch.
    let only_epoch_1 = "0\n1\n1 0\n";
    let epochs_1_and_4 = "0\n2\n1 0\n4 1\n";
    for (root, severity) in [
        (crashed(only_epoch_1, 1), Severity::Note),
        (crashed(only_epoch_1, 1).clean(), Severity::Error),
        (crashed(only_epoch_1, 2), Severity::Error),
        (crashed(epochs_1_and_4, 1), Severity::Error),
    ] {
        let found = root.findings_of(log).into_iter().find(|finding| finding.kind.name() == "epoch-mismatch");
        let found = found.expect("a finding");
        assert_eq!(found.severity, severity);
        assert_eq!(found.is_repaired_at_start, severity == Severity::Note);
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
        ("below the base", with(&|all| all[0].marker = -1), vec![(TXN_INDEX, "index-below-segment")]),
        ("without the last", with(&|all| all.truncate(1)), vec![missing]),
        ("another producer", with(&|all| all[0].producer = 8), vec![missing, is_false]),
        ("begun too late", with(&|all| all[0].first = 1), vec![missing, is_false]),
        ("begun too early", with(&|all| all[1].first = 5), vec![missing, is_false]),
        (
            "a committed transaction",
            with(&|all| all.insert(1, Aborted { producer: 8, first: 3, marker: 4, stable: 5 })),
            vec![is_false],
        ),
        ("twice", with(&|all| all.push(all[1])), vec![(TXN_INDEX, "index-order")]),
        (
            "after the log end",
            with(&|all| all.push(Aborted { producer: 9, first: 5, marker: 8, stable: 9 })),
            vec![is_false],
        ),
        ("stable offset too large", with(&|all| all[1].stable = 8), vec![too_large]),
        (
            "stable offset too small",
            with(&|all| all[1].stable = 4),
            vec![(TXN_INDEX, "stable-offset-too-small")],
        ),
    ]);

    let [first, _] = &with(&|all| all[0].producer = 8).findings_of(TXN_INDEX)[..] else { panic!("two") };
    assert_eq!(first.offset, Some(redrive::types::Offset(2)));
    assert!(first.to_string().ends_with("no entry for the aborted transaction of producer 7 from offset 0"));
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
        ("another epoch", with(&|producers| producers[0].epoch = 1), differs.clone()),
        ("another sequence", with(&|producers| producers[0].last_sequence = 2), differs.clone()),
        ("another offset", with(&|producers| producers[0].last_offset = 2), differs.clone()),
        ("another delta", with(&|producers| producers[0].offset_delta = 0), differs.clone()),
        ("another time", with(&|producers| producers[0].timestamp += 1), differs.clone()),
        ("another coordinator", with(&|producers| producers[0].coordinator_epoch = 4), differs.clone()),
        ("a transaction that ended", with(&|producers| producers[0].open_from = Some(0)), differs.clone()),
        ("a transaction that did not", with(&|producers| producers[1].open_from = None), differs.clone()),
        (
            "an offset above its own",
            with(&|producers| producers[1].last_offset = 4),
            vec![(SNAPSHOT, "snapshot-entry")],
        ),
        ("twice", with(&|producers| producers.push(producers[0])), vec![(SNAPSHOT, "repeated-producer")]),
        (
            "an unknown producer",
            with(&|producers| producers.push(Producer::idle(9, 2))),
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
}

#[test]
fn a_marker_that_overlaps_the_batch_before_it_is_an_error() {
    let overlapping = with_batch(1, |marker| marker.base_offset = 1);
    assert!(overlapping.verify().errors() > 0);
}

#[test]
fn after_compaction_a_snapshot_may_be_newer_than_the_log_but_not_older() {
    // Of the data of producer 7, only offset 1 is left.
    let cleaned = |producers: &[Producer]| {
        let batches =
            [BatchSpec { base_offset: 1, ..data(1, 7, 1) }, batches()[1].clone(), batches()[2].clone()];
        small().file(LOG, log(&batches)).file(INDEX, *b"").file(SNAPSHOT, snapshot(producers))
    };
    let older =
        [Producer { last_sequence: 0, last_offset: 0, offset_delta: 0, ..PRODUCERS[0] }, PRODUCERS[1]];
    let newer = [Producer { last_sequence: 2, last_offset: 2, ..PRODUCERS[0] }, PRODUCERS[1]];

    check(vec![
        ("newer than the log", cleaned(&newer), vec![]),
        ("older than the log", cleaned(&older), vec![(SNAPSHOT, "snapshot-differs")]),
    ]);
}

#[test]
fn malformed_checkpoints_and_foreign_names_are_reported() {
    let log_start = "log-start-offset-checkpoint";
    let checkpoint = |text: &'static str| small().file(RECOVERY_POINTS, text.as_bytes());
    // A case in which the finding is about the file that is written.
    let with_file =
        |label, name, content: &str, kind| (label, small().file(name, content), vec![(name, kind)]);
    check(vec![
        with_file("version", RECOVERY_POINTS, "1\n0\n", "checkpoint"),
        with_file("twice", RECOVERY_POINTS, "0\n2\norders 0 3\norders 0 4\n", "repeated-partition"),
        with_file("negative", RECOVERY_POINTS, "0\n1\norders 0 -1\n", "negative-offset"),
        with_file("beyond", RECOVERY_POINTS, "0\n1\norders 0 5\n", "checkpoint-beyond-log"),
        ("empty", checkpoint(""), vec![]),
        (
            "start",
            small().file(log_start, *b"0\n1\norders 0 9\n"),
            vec![("orders-0", "ends-below-log-start")],
        ),
        with_file("meta", "meta.properties", "version=x\n", "identity"),
        with_file("id", "orders-0/partition.metadata", "version: 0\ntopic_id: x\n", "identity"),
        with_file("epochs", EPOCHS, "0\n1\n0 x\n", "checkpoint"),
        with_file("not rising", EPOCHS, "0\n2\n0 0\n0 2\n", "epochs-not-rising"),
        with_file("beyond", EPOCHS, "0\n2\n0 0\n1 5\n", "epoch-beyond-log"),
        ("at the end", small().file(EPOCHS, *b"0\n2\n0 0\n1 4\n"), vec![]),
        with_file("leftover", "orders-0/00000000000000000000.log.deleted", "x", "leftover"),
        with_file("tmp", "orders-0/leader-epoch-checkpoint.tmp", "x", "leftover"),
        with_file("foreign", "orders-0/notes.txt", "x", "foreign-name"),
        with_file("short", "orders-0/42.log", "", "misleading-name"),
        with_file("alone", "orders-0/00000000000000000042.index", "", "no-segment"),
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
    assert_eq!(left_out.len(), 1);
    assert_eq!(left_out[0].errors, 980);
    assert_eq!(left_out[0].notes, 0);
    assert_eq!(report.errors(), 1000);
    assert_eq!(report.notes(), 0);
    assert!(report.all_findings().all(|finding| finding.severity == Severity::Error));
}

#[test]
fn a_high_watermark_at_the_start_of_a_lost_last_segment_does_not_excuse_the_loss() {
    let [first, marker, _] = batches();
    let root = small()
        .file(LOG, log(&[first, marker]))
        .without(INDEX)
        .without(TIME_INDEX)
        .file(HIGH_WATERMARKS, "0\n1\norders 0 3\n");

    let report = root.verify();
    let mut errors = report.all_findings().filter(|finding| finding.severity == Severity::Error);
    assert!(errors.any(|finding| finding.kind.name() == "checkpoint-beyond-log"));
}

#[test]
fn a_log_closed_after_its_last_batch_is_an_error_unless_a_truncation_explains_every_file() {
    const CLEANER: &str = "cleaner-offset-checkpoint";

    // The batches end at offset 4, but the snapshot and the recovery point are at 9.
    let truncated = small()
        .without(SNAPSHOT)
        .file("orders-0/00000000000000000009.snapshot", snapshot(&PRODUCERS))
        .file(RECOVERY_POINTS, "0\n1\norders 0 9\n")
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
        ("the high watermark is later still", with(HIGH_WATERMARKS, b"0\n1\norders 0 10\n")),
        (
            "the first segment is lost too",
            Root::default()
                .clean()
                .file("orders-0/00000000000000000004.log", log(&[data(4, 7, 2)]))
                .file("orders-0/00000000000000000009.snapshot", snapshot(&PRODUCERS))
                .file(EPOCHS, "0\n1\n0 0\n")
                .file("log-start-offset-checkpoint", "0\n0\n")
                .file(RECOVERY_POINTS, "0\n1\norders 0 9\n")
                .file(CLEANER, "0\n1\norders 0 0\n"),
        ),
        ("the shutdown was not clean", truncated.clone().crashed()),
    ] {
        assert!(root.verify().errors() > 0, "{why}");
    }
}
