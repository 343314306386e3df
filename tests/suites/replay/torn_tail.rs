//! When a torn tail is tolerated, and the error when it is not.

use redrive::Error;
use redrive::batch::FrameError;
use redrive::error::{BrokerView, Corruption, Reason};
use redrive::replay::{IoChoice, ReplayedPartition, Tail};
use redrive::types::Offset;
use redrive_tests::harness::replay::{self as harness, Root, run_one};
use redrive_tests::logs::{BatchSpec, RecordSpec, SegmentFile, TransactionValue, encode_key, reseal};

use super::support::{BASE_OFFSET, CRC, HEADER_BYTES, LENGTH, MAGIC, batch, offset_checkpoint, segment};

/// Two whole segments of two batches each, then a third with one whole batch and half of another at offset 5.
fn torn() -> Vec<SegmentFile> {
    let mut last = [batch(4, "e"), batch(5, "f")].concat();
    last.truncate(last.len() - 30);
    vec![
        segment(0, &[batch(0, "a"), batch(1, "b")]),
        segment(2, &[batch(2, "c"), batch(3, "d")]),
        SegmentFile { base_offset: 4, bytes: last },
    ]
}

/// A load in every I/O mode; the outcomes must agree.
#[track_caller]
fn run_in_every_io_mode(root: &Root) -> std::sync::Arc<ReplayedPartition> {
    let outcomes: Vec<_> =
        harness::ways().map(|(io, bytes)| run_one(&root.replay().io(io).chunk_bytes(bytes))).collect();
    let shown = |outcome: &ReplayedPartition| match &outcome.result {
        Ok((map, stats)) => format!("{} ids, {:?}", map.len().unwrap(), stats.tail),
        Err(error) => error.to_string(),
    };
    for outcome in &outcomes {
        assert_eq!(shown(outcome), shown(&outcomes[0]));
    }
    outcomes[0].clone()
}

#[track_caller]
fn tail_of(root: &Root) -> Tail {
    let outcome = run_in_every_io_mode(root);
    let stats = outcome.stats().unwrap_or_else(|| panic!("{}", outcome.error().expect("an error")));
    stats.tail.clone().expect("a tail")
}

#[track_caller]
fn refusal_of(root: &Root) -> Corruption {
    let outcome = run_in_every_io_mode(root);
    match outcome.error() {
        Some(Error::Corrupt(corruption)) => (**corruption).clone(),
        Some(other) => panic!("{other}"),
        None => panic!("loaded: {:?}", outcome.stats().map(|stats| &stats.tail)),
    }
}

#[test]
fn a_torn_tail_is_tolerated_and_reported() {
    for root in [
        Root::of(&torn()),
        Root::of(&torn()).recovery_point(0),
        Root::of(&torn()).recovery_point(4),
        Root::of(&torn()).recovery_point(5),
        // Other partitions' points say nothing of this one.
        Root::of(&torn()).file("recovery-point-offset-checkpoint", "0\n1\n__transaction_state 1 99\n"),
    ] {
        let tail = tail_of(&root);
        let first = batch(4, "e").len() as u64;
        assert_eq!(tail.position, first);
        assert_eq!(tail.offset, Offset(5));
        assert_eq!(tail.bytes, batch(5, "f").len() as u64 - 30);
        assert!(tail.path.ends_with("__transaction_state-0/00000000000000000004.log"));
        assert_eq!(tail.reason, Reason::Frame(FrameError::Incomplete { left: tail.bytes, missing: 30 }));

        let outcome = run_one(&root.replay());
        let map = outcome.map().expect("loaded");
        assert_eq!(map.len().unwrap(), 5);
        assert!(map.get("e").expect("a look-up").is_some());
        assert!(map.get("f").expect("a look-up").is_none());
        assert_eq!(outcome.stats().expect("loaded").log_end_offset, Offset(5));
    }
}

#[test]
fn truncation_zeros_or_a_changed_byte_in_the_last_batch_is_a_torn_tail() {
    let whole = [batch(0, "a"), batch(1, "b")].concat();
    let first = batch(0, "a").len();
    let assert_tolerated = |bytes: Vec<u8>, what: &str| {
        let tail = tail_of(&Root::of(&[SegmentFile { base_offset: 0, bytes }]));
        assert_eq!(tail.position, first as u64, "{what}");
        assert_eq!(tail.offset, Offset(1), "{what}");
    };

    for kept in first + 1..whole.len() {
        assert_tolerated(whole[..kept].to_vec(), &format!("truncated at {kept}"));
    }

    for zeros in [1, 16, 17, 18, HEADER_BYTES, 4096] {
        let mut bytes = whole[..first].to_vec();
        bytes.resize(first + zeros, 0);
        assert_tolerated(bytes, &format!("{zeros} zeros"));
    }

    // Each byte of the length field, and each byte from the CRC on.
    for at in (first + LENGTH.start..first + LENGTH.end).chain(first + CRC.start..whole.len()) {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x80;
        assert_tolerated(bytes, &format!("byte {at} changed"));
    }
}

#[test]
fn a_complete_batch_with_a_changed_magic_or_offset_is_refused() {
    let whole = [batch(3, "a"), batch(4, "b")].concat();
    let first = batch(3, "a").len();

    // Kafka's recovery reads a magic below 2 as a legacy message with a bad CRC, and one above 2 as 2. An offset below
    // the segment's base stops it from loading the log.
    for (at, to, expected) in [
        (MAGIC, 0, "truncate"),
        (MAGIC, 1, "truncate"),
        (MAGIC, 0xff, "truncate"),
        (MAGIC, 3, "overlook"),
        (MAGIC, 0x7f, "overlook"),
        (BASE_OFFSET.end - 1, 0, "not load"),
        (BASE_OFFSET.start, 0x80, "not load"),
    ] {
        let mut bytes = whole.clone();
        bytes[first + at] = to;

        let refusal = refusal_of(&Root::of(&[SegmentFile { base_offset: 3, bytes }]));
        assert_eq!(refusal.position, first as u64, "byte {at} is {to}");
        let found = match refusal.broker {
            BrokerView::Cuts { .. } => "truncate",
            BrokerView::Overlooks => "overlook",
            BrokerView::RefusesToLoad => "not load",
            _ => "something else",
        };
        assert_eq!(found, expected, "{refusal}");
    }
}

#[test]
fn violating_any_condition_for_a_torn_tail_refuses_the_partition() {
    assert!(tail_of(&Root::of(&torn()).recovery_point(5)).bytes > 0, "all of them hold");

    // An unreadable recovery-point file proves nothing.
    let garbage = Root::of(&torn()).file("recovery-point-offset-checkpoint", "garbage");
    assert!(matches!(refusal_of(&garbage).reason, Reason::Frame(_)));

    // A clean shutdown.
    let refusal = refusal_of(&Root::of(&torn()).recovery_point(5).clean());
    assert_eq!(refusal.offset, Offset(5));
    assert_eq!(refusal.position, batch(4, "e").len() as u64);

    // Below the recovery point.
    let refusal = refusal_of(&Root::of(&torn()).recovery_point(6));
    assert!(matches!(refusal.reason, Reason::Frame(FrameError::Incomplete { .. })));

    // Not in the last segment, even if that is empty.
    let mut segments = torn();
    segments.push(segment(6, &[]));
    let refusal = refusal_of(&Root::of(&segments).recovery_point(5));
    assert!(refusal.path.ends_with("00000000000000000004.log"));

    // A whole batch follows, wherever it begins, with any gap in offsets.
    for (between, offset) in [(0, 6), (1, 6), (HEADER_BYTES, 900)] {
        let mut segments = torn();
        segments[2].bytes.extend(vec![0x5a; between]);
        segments[2].bytes.extend(batch(offset, "g"));
        let refusal = refusal_of(&Root::of(&segments).recovery_point(5));
        assert_eq!(refusal.position, batch(4, "e").len() as u64);
    }

    // The batch was written completely, but its content is invalid.
    for (name, bad) in bad_content(5) {
        let segments = [segment(4, &[batch(4, "e"), bad])];
        let refusal = refusal_of(&Root::of(&segments).recovery_point(5));
        assert!(!matches!(refusal.reason, Reason::Frame(_) | Reason::Crc(_)), "{name}: {refusal}");
        assert_eq!(refusal.broker, BrokerView::Overlooks, "{name}");
    }
}

/// Batches with a right CRC that no coordinator can use.
fn bad_content(offset: i64) -> Vec<(&'static str, Vec<u8>)> {
    let value = || Some(TransactionValue::default().encode());
    let keyless = RecordSpec { value: value(), ..RecordSpec::default() };
    let bad_state = TransactionValue { version: 0, status: 9, ..TransactionValue::default() };
    let single = |key: Vec<u8>, value| BatchSpec::single(offset, key, value);
    let base = BatchSpec { base_offset: offset, ..BatchSpec::default() };
    [
        ("no key", BatchSpec { records: vec![keyless], ..base.clone() }),
        ("short key", single(vec![0], value())),
        ("negative id length", single(vec![0, 0, 0xff, 0xff], value())),
        ("empty value", single(encode_key(0, b"x"), Some(Vec::new()))),
        ("unknown state", single(encode_key(0, b"x"), Some(bad_state.encode()))),
        ("record count", BatchSpec { records_count: Some(2), ..single(encode_key(0, b"x"), value()) }),
        ("codec 5", BatchSpec { attributes: 5, ..single(encode_key(0, b"x"), value()) }),
        ("damaged gzip", BatchSpec { attributes: 1, ..single(encode_key(0, b"x"), value()) }),
        (
            "offset beyond the batch",
            BatchSpec {
                last_offset_delta: Some(0),
                records: vec![RecordSpec::new(1, encode_key(0, b"x"), value())],
                ..base
            },
        ),
    ]
    .into_iter()
    .map(|(name, spec)| (name, spec.encode()))
    .collect()
}

#[test]
fn a_refusal_says_what_a_brokers_recovery_would_do() {
    // Three whole segments. The second batch of the middle one has a wrong CRC.
    let mut middle = torn();
    middle.truncate(2);
    middle.push(segment(4, &[batch(4, "e"), batch(5, "f")]));
    let damaged_at = batch(2, "c").len();
    middle[1].bytes[damaged_at + 80] ^= 1;
    let left_in_segment = (middle[1].bytes.len() - damaged_at) as u64;
    let later_bytes = middle[2].bytes.len() as u64;

    let truncates = refusal_of(&Root::of(&middle));
    let expected = BrokerView::Cuts { bytes: left_in_segment, later_segments: 1, later_bytes };
    assert_eq!(&truncates.broker, &expected);
    assert_eq!(truncates.offset, Offset(3));
    let sentence = format!(
        "a broker's recovery would truncate the last {left_in_segment} bytes of this segment and delete 1 later segments \
         with {later_bytes} bytes"
    );
    assert!(truncates.to_string().ends_with(&sentence), "{truncates}");
    assert!(truncates.to_string().contains("transactional id \"d\""), "{truncates}");
    assert_eq!(truncates.transactional_id.as_deref(), Some(&b"d"[..]));

    // Recovery begins with the segment that holds the recovery point: 3 is in this segment, 4 in the next.
    assert_eq!(refusal_of(&Root::of(&middle).recovery_point(3)).broker, expected);
    let serves = refusal_of(&Root::of(&middle).with_empty_indexes().recovery_point(4));
    assert_eq!(serves.broker, BrokerView::Serves);
    assert!(serves.to_string().ends_with("a broker would skip recovery here and serve the log as is"));
    assert_eq!(refusal_of(&Root::of(&middle).with_empty_indexes().clean()).broker, BrokerView::Serves);

    // A segment without an index is recovered anyway, and later segments stay.
    let alone = BrokerView::Cuts { bytes: left_in_segment, later_segments: 0, later_bytes: 0 };
    assert_eq!(refusal_of(&Root::of(&middle).clean()).broker, alone);

    // A broker scans a cleanly closed log to find its end, and fails at a length of 0.
    let mut zeros = torn();
    zeros[2] = segment(4, &[batch(4, "e"), vec![0; 64]]);
    assert_eq!(refusal_of(&Root::of(&zeros).with_empty_indexes().clean()).broker, BrokerView::RefusesToLoad);

    // An offset that its segment cannot hold.
    let mut far = torn();
    far[2] = segment(4, &[batch(4, "e"), batch(1 << 40, "f")]);
    assert_eq!(refusal_of(&Root::of(&far)).broker, BrokerView::Splits);

    // In the last segment nothing follows to be deleted.
    let mut last = torn();
    last[2].bytes.extend(batch(6, "g"));
    let truncates = refusal_of(&Root::of(&last));
    assert!(
        matches!(truncates.broker, BrokerView::Cuts { later_segments: 0, later_bytes: 0, .. }),
        "{truncates}"
    );
    assert!(truncates.to_string().ends_with("bytes of this segment"), "{truncates}");

    // A log that ends before its log start offset.
    let ends_below = Root::of(&torn()[..2]).file("log-start-offset-checkpoint", offset_checkpoint(5));
    let drops = refusal_of(&ends_below);
    assert_eq!(drops.reason, Reason::EndsBelowStart { end: Offset(4), start: Offset(5) });
    assert_eq!(drops.broker, BrokerView::DropsLog);

    // Invalid content under a valid CRC.
    let mut content = torn();
    content[2] = segment(4, &[bad_content(4).remove(0).1]);
    let overlooks = refusal_of(&Root::of(&content));
    assert!(
        overlooks
            .to_string()
            .ends_with("checks only sizes, CRCs and offset ranges and would not detect this"),
        "{overlooks}"
    );
}

#[test]
fn a_batch_inside_a_value_is_not_loaded() {
    let hidden = batch(40, "hidden");
    let container = |offset: i64| {
        let value = TransactionValue { tags: vec![(9, hidden.clone())], ..TransactionValue::default() };
        BatchSpec::single(offset, encode_key(0, b"carrier"), Some(value.encode())).encode()
    };

    // An intact container, in the middle and at the end.
    for bytes in [[container(0), batch(1, "b")].concat(), [batch(0, "b"), container(1)].concat()] {
        for lenient in [false, true] {
            let replay = Root::of(&[SegmentFile { base_offset: 0, bytes: bytes.clone() }]).replay();
            let outcome = run_one(&replay.lenient(lenient));
            let map = outcome.map().expect("loaded");
            assert_eq!(map.len().unwrap(), 2);
            assert!(map.get("hidden").expect("a look-up").is_none());
        }
    }

    // After a corrupt batch, the load resumes at the container, not inside it.
    let mut bytes = [batch(0, "a"), batch(1, "bad"), container(2), batch(3, "c")].concat();
    let bad = batch(0, "a").len();
    bytes[bad + LENGTH.end - 1] ^= 0x40;
    let root = Root::of(&[SegmentFile { base_offset: 0, bytes }]);
    assert_eq!(refusal_of(&root).position, bad as u64);
    let outcome = run_one(&root.replay().lenient(true));
    let map = outcome.map().expect("loaded");
    assert_eq!(map.len().unwrap(), 3);
    assert!(map.get("hidden").expect("a look-up").is_none());
    assert!(map.get("c").expect("a look-up").is_some());

    // A container with a corrupt payload is skipped whole.
    let mut bytes = [batch(0, "a"), container(1), batch(2, "c")].concat();
    let container_at = batch(0, "a").len();
    bytes[container_at + 70] ^= 1;
    let root = Root::of(&[SegmentFile { base_offset: 0, bytes: bytes.clone() }]);
    let outcome = run_one(&root.replay().lenient(true));
    let (map, stats) = outcome.result.as_ref().expect("loaded");
    assert_eq!(map.len().unwrap(), 2);
    assert!(map.get("hidden").expect("a look-up").is_none());
    assert!(map.get("c").expect("a look-up").is_some());
    assert_eq!(stats.skipped.batches, 1);
    assert_eq!(stats.skipped.bytes, container(1).len() as u64);

    // At the end of the log, the inner batch looks like one that survived, so the tail is not tolerated.
    bytes.truncate(container_at + container(1).len());
    let refusal = refusal_of(&Root::of(&[SegmentFile { base_offset: 0, bytes }]));
    assert_eq!(refusal.position, container_at as u64);
}

#[test]
fn a_lenient_load_skips_only_the_batch_with_a_corrupt_base_offset() {
    let whole: Vec<Vec<u8>> = (0..6).map(|n| batch(n, &format!("id-{n}"))).collect();

    // Each pair is a byte of the base offset, and its new value.
    for (at, to) in [(2, 0x01), (5, 0x01), (7, 0xff), (6, 0x10)] {
        // The damaged batch is in the middle of the first segment, or at its end.
        for wrong in [1, 2] {
            let mut batches = whole.clone();
            batches[wrong][at] = to;
            let segments = [segment(0, &batches[..3]), segment(3, &batches[3..])];
            let root = Root::of(&segments);

            let refusal = refusal_of(&root);
            assert!(
                matches!(refusal.reason, Reason::OffsetGoesBack { .. } | Reason::OffsetTooLarge { .. }),
                "{refusal}"
            );

            let outcome = run_one(&root.replay().lenient(true));
            let (map, stats) = outcome.result.as_ref().expect("loaded");
            for n in (0..6).filter(|n| *n != wrong) {
                let entry = map
                    .get(format!("id-{n}"))
                    .expect("a look-up")
                    .unwrap_or_else(|| panic!("id-{n}, byte {at}"));
                assert_eq!(entry.offset(), Offset(n as i64));
            }
            assert!(stats.skipped.any() && stats.log_end_offset == Offset(6), "{stats:?}");
        }
    }
}

#[test]
fn a_lenient_load_counts_all_skips_and_lists_the_first_hundred() {
    let mut batches: Vec<Vec<u8>> = (0..300).map(|n| batch(n, &format!("id-{n}"))).collect();
    for bad in batches.iter_mut().step_by(2) {
        bad[65] ^= 1;
    }
    let bytes_bad: usize = batches.iter().step_by(2).map(Vec::len).sum();
    let root = Root::of(&[segment(0, &batches)]);

    let outcome = run_one(&root.replay().lenient(true).io(IoChoice::Pread));
    let (map, stats) = outcome.result.as_ref().expect("loaded");
    assert_eq!(map.len().unwrap(), 150);
    assert_eq!(stats.batches, 150);
    assert_eq!(stats.records, 150);
    assert_eq!(stats.skipped.batches, 150);
    assert_eq!(stats.skipped.bytes, bytes_bad as u64);
    assert_eq!(stats.skipped.places.len(), 100);
    assert_eq!(stats.skipped.places[1].offset, Offset(2));

    let loaded = root.replay().lenient(true).run().expect("a load");
    assert!(loaded.lenient);
    assert!(!loaded.is_complete());
}

#[test]
fn a_lenient_load_skips_an_unusable_record_and_keeps_the_rest_of_its_batch() {
    let key = |id: &str| encode_key(0, id.as_bytes());
    let good = || Some(TransactionValue::default().encode());
    let records = vec![
        RecordSpec::new(0, key("x"), good()),
        RecordSpec::new(1, key("y"), Some(vec![0, 0, 1])),
        RecordSpec::new(2, key("z"), good()),
    ];
    let mut bytes = BatchSpec { records, ..BatchSpec::default() }.encode();
    reseal(&mut bytes);
    let root = Root::of(&[SegmentFile { base_offset: 0, bytes }]);

    assert!(matches!(refusal_of(&root).reason, Reason::Value { offset: Offset(1), .. }));
    assert_eq!(refusal_of(&root).transactional_id.as_deref(), Some(&b"y"[..]));

    let outcome = run_one(&root.replay().lenient(true));
    let (map, stats) = outcome.result.as_ref().expect("loaded");
    assert_eq!(map.len().unwrap(), 2);
    assert_eq!(stats.skipped.records, 1);
    assert_eq!(stats.skipped.batches, 0);
    assert_eq!(stats.skipped.places[0].offset, Offset(1));
}
