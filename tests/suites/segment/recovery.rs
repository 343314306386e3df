//! Recovery of one segment.

use redrive::Error;
use redrive::internals::index::AbortedTransaction;
use redrive::internals::{RecoveryError, SegmentConfig};
use redrive::segment::{NeedsRecovery, SegmentFileKind, TruncationReason};
use redrive::types::{Offset, ProducerId};
use redrive_tests::logs::{BatchSpec, RecordSpec, TRANSACTIONAL};

use super::in_memory::{OpenTransactions, no_producers};
use super::support::{SegmentDir, append, first, interval, new_segments, range, segment_dirs, timed};

#[test]
fn recovery_truncates_at_the_first_corrupt_batch() {
    let batches = 20;
    for dir in segment_dirs() {
        for bad in 0..batches {
            let mut writer = dir.create(0, &interval(100));
            let mut start = 0;
            for offset in 0..batches {
                if offset == bad {
                    start = writer.size();
                }
                append(&mut writer, &timed(offset));
            }
            let segment = writer.close().expect("closed");
            let path = segment.path(SegmentFileKind::Log);
            let size = segment.size();
            drop(segment);

            // The garbage starts inside the header of the bad batch, and fills the rest of the file.
            let intact_header_bytes = (bad * 7) as u64 % 60;
            let garbage_at = start + intact_header_bytes;
            dir.overwrite(&path, garbage_at, &vec![0xa5; (size - garbage_at) as usize]);

            let recovered = dir.open(0).recover(&interval(100), no_producers).expect("recovered");
            let removed = recovered.cut.expect("a truncation");
            assert_eq!(removed.position, start);
            assert_eq!(removed.bytes, size - start);
            assert!(matches!(removed.reason, TruncationReason::Frame(_) | TruncationReason::Crc(_)));
            assert_eq!(recovered.batches as i64, bad);
            assert_eq!(recovered.next_offset.0, bad);
            assert_eq!(dir.file(&path).len() as u64, start);
            for offset in 0..batches {
                assert_eq!(first(&recovered.segment, offset), Some(offset).filter(|&offset| offset < bad));
            }
        }
    }
}

/// Recovers a segment in which producer 10 aborts while producer 5 is open. `open` is the state before the segment.
/// Returns the rebuilt transaction index and the next offset.
fn recover_transactions(dir: &SegmentDir, mut open: OpenTransactions) -> (Vec<AbortedTransaction>, i64) {
    const COMMIT: bool = true;
    const ABORT: bool = false;

    let data = |offset: i64, producer_id: i64| BatchSpec {
        producer_id,
        producer_epoch: 0,
        base_sequence: 0,
        attributes: if producer_id < 0 { 0 } else { TRANSACTIONAL },
        records: (0..2).map(|delta| RecordSpec::new(delta, b"k".to_vec(), None)).collect(),
        base_offset: offset,
        ..BatchSpec::default()
    };
    let mut writer = dir.create(100, &SegmentConfig::default());
    for spec in [
        data(100, 5),
        data(102, 10),
        BatchSpec { producer_epoch: -1, base_sequence: -1, ..data(104, -1) },
        BatchSpec::marker(106, 10, 0, ABORT, 0),
        BatchSpec::marker(107, 5, 0, COMMIT, 0),
    ] {
        append(&mut writer, &spec.encode());
    }

    let segment = writer.close().expect("closed");
    let recovered = segment.recover(&SegmentConfig::default(), |frame, _| Ok(open.observe(frame)));
    let recovered = recovered.expect("recovered");
    let path = recovered.segment.path(SegmentFileKind::TransactionIndex);
    assert_eq!(dir.file(&path).len(), AbortedTransaction::BYTES);

    // Read the entries back from the file.
    let reopened = dir.open(100);
    let entries = reopened.aborted_transactions().expect("entries");
    (entries.collect(), recovered.next_offset.0)
}

/// The transaction that is aborted in [`recover_transactions`].
const ABORTED: AbortedTransaction = AbortedTransaction {
    producer_id: ProducerId(10),
    first_offset: Offset(102),
    last_offset: Offset(106),
    last_stable_offset: Offset(100),
};

#[test]
fn recovery_rebuilds_the_transaction_index_even_for_a_transaction_from_an_earlier_segment() {
    for (open, first) in [(OpenTransactions::default(), 102), (OpenTransactions([(10, 75)].into()), 75)] {
        for dir in segment_dirs() {
            let (entries, end) = recover_transactions(&dir, open.clone());
            assert_eq!(entries, [AbortedTransaction { first_offset: Offset(first), ..ABORTED }]);
            assert_eq!(end, 108);
        }
    }
}

#[test]
fn a_missing_offset_index_or_invalid_transaction_index_requires_recovery() {
    for (dir, mut writer) in new_segments(100, &SegmentConfig::default()) {
        append(&mut writer, &range(100, 101));
        let marker = |offset| AbortedTransaction {
            producer_id: ProducerId(1),
            first_offset: Offset(3),
            last_offset: Offset(offset),
            last_stable_offset: Offset(3),
        };
        writer.append_aborted(&[marker(101)]).expect("an entry");
        assert!(matches!(writer.append_aborted(&[marker(101)]), Err(Error::Index { .. })), "no marker twice");
        let segment = writer.close().expect("closed");
        let files = [SegmentFileKind::OffsetIndex, SegmentFileKind::TransactionIndex];
        assert_eq!(segment.check(&files, 0).expect("a check"), None);
        let path = segment.path(SegmentFileKind::TransactionIndex);
        drop(segment);

        // Byte 18 is where the marker's offset begins. 99 is below the segment's base offset.
        dir.overwrite(&path, 18, &99i64.to_be_bytes());
        let needs = dir.open(100).check(&files, 0).expect("a check");
        assert!(matches!(needs, Some(NeedsRecovery::TransactionIndex(_))), "{needs:?}");

        // An entry of version 1 is an error.
        dir.overwrite(&path, 0, &[0, 1]);
        assert!(matches!(dir.open(100).check(&files, 0), Err(Error::Index { .. })));

        let segment = dir.open(100);
        dir.storage.remove_file(&segment.path(SegmentFileKind::OffsetIndex)).expect("removed");
        assert_eq!(segment.check(&files[1..], 0).expect("a check"), Some(NeedsRecovery::NoOffsetIndex));

        let recovered = segment.recover(&SegmentConfig::default(), no_producers).expect("recovered");
        assert_eq!(recovered.segment.check(&files, 0).expect("a check"), None);
        assert_eq!(dir.open(100).check(&files[..1], 0).expect("a check"), None);
        assert!(!dir.names().iter().any(|name| name.ends_with(".txnindex")), "nothing was aborted");
    }
}

#[test]
fn recovery_reports_offset_overflow_and_truncates_at_a_decreasing_offset() {
    for dir in segment_dirs() {
        let size = range(0, 0).len() as u64;
        // Recovers batches at these offsets. Also returns whether the file is unchanged.
        let recover = |offsets: &[i64]| {
            let path = dir.create(0, &interval(0)).close().expect("closed").path(SegmentFileKind::Log);
            let bytes: Vec<u8> = offsets.iter().flat_map(|&offset| range(offset, offset)).collect();
            dir.overwrite(&path, 0, &bytes);
            (dir.open(0).recover(&interval(0), no_producers), dir.file(&path) == bytes)
        };

        let (far, is_unchanged) = recover(&[0, 1, 1 << 31]);
        let far = far.expect_err("a segment that has to be split");
        assert!(
            matches!(far, RecoveryError::OffsetOverflow { position, .. } if position == 2 * size),
            "{far}"
        );
        assert!(is_unchanged);

        for back in [4, 5] {
            let recovered = recover(&[0, 5, back, 9]).0.expect("recovered");
            assert_eq!(recovered.batches, 2);
            assert_eq!(recovered.next_offset, Offset(6));
            let reason = TruncationReason::OffsetGoesBack { last: Offset(5), found: Offset(back) };
            let removed = recovered.cut.expect("a truncation");
            assert_eq!(removed.position, 2 * size);
            assert_eq!(removed.bytes, 2 * size);
            assert_eq!(removed.reason, reason);
        }
    }
}
