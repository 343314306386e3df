//! The meaning of compression levels, record types and request versions.

use redrive::batch::legacy::LegacyError;
use redrive::batch::{BatchBuilder, Compression, CompressionError, HEADER_LEN, NewRecord, RecordsError};
use redrive::offsets_log::GroupType;
use redrive::{Offset, TransactionVersion};

#[test]
fn a_higher_compression_level_gives_a_smaller_batch_with_the_same_records() {
    let value: String = (0..2000).map(|number| format!("order {} of {number}, ", number % 37)).collect();
    let mut builder = BatchBuilder::new(Offset(0));
    builder.push(&NewRecord { value: Some(value.as_bytes()), ..NewRecord::default() }).unwrap();
    let plain = builder.build().unwrap().split_off(HEADER_LEN);
    builder.compression(Compression::Zstd);

    let sizes = [-50, 9].map(|level| {
        let records = builder.compression_level(Some(level)).build().unwrap().split_off(HEADER_LEN);
        assert_eq!(zstd::decode_all(&records[..]).unwrap(), plain);

        let mut alone = Vec::new();
        Compression::Zstd.compress_at(Some(level), &plain, &mut alone).unwrap();
        assert_eq!(alone, records);
        records.len()
    });

    assert!(sizes[1] < sizes[0], "{sizes:?}");
}

#[test]
fn a_missing_codec_is_unsupported_and_damage_is_not() {
    let missing = CompressionError::Unsupported(Compression::Zstd);
    let damaged = CompressionError::Damaged { codec: Compression::Zstd, reason: "no frame".to_owned() };

    for (error, is_unsupported) in [(missing, true), (damaged, false)] {
        assert_eq!(error.is_unsupported(), is_unsupported);
        assert_eq!(RecordsError::from(error.clone()).is_unsupported(), is_unsupported);
        assert_eq!(LegacyError::from(error).is_unsupported(), is_unsupported);
    }
}

#[test]
fn each_type_of_group_has_its_own_metadata_record_and_a_commit_has_no_type() {
    const OFFSET_COMMIT: i16 = 1;
    let metadata_records =
        [(GroupType::Classic, 2), (GroupType::Consumer, 3), (GroupType::Share, 11), (GroupType::Streams, 17)];

    for (group_type, record_type) in metadata_records {
        assert_eq!(group_type.main_record(), record_type);
        assert_eq!(GroupType::of_record(record_type), Some(group_type));
    }
    assert_eq!(GroupType::of_record(OFFSET_COMMIT), None);
}

#[test]
fn transaction_version_2_starts_with_produce_12_and_txn_offset_commit_5() {
    assert_eq!(TransactionVersion::of_produce(11), TransactionVersion::V0);
    assert_eq!(TransactionVersion::of_produce(12), TransactionVersion::V2);
    assert_eq!(TransactionVersion::of_txn_offset_commit(4), TransactionVersion::V0);
    assert_eq!(TransactionVersion::of_txn_offset_commit(5), TransactionVersion::V2);
}
