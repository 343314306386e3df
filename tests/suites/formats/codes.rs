//! The meaning of compression levels, record types, tags, request versions and errors.

use redrive::batch::{
    BatchBuilder, Compression, CompressionError, EndTransactionMarker, HEADER_LEN, NewRecord, RecordsError,
    TransactionMarker,
};
use redrive::internals::MarkerBatches;
use redrive::internals::legacy::LegacyError;
use redrive::offsets_log::GroupType;
use redrive::transaction_log::Value;
use redrive::{CoordinatorError, Offset, ProducerId, TransactionVersion};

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

#[test]
fn records_that_are_compressed_at_the_default_level_decode_with_the_codecs_own_library() {
    let mut compressed = Vec::new();
    Compression::Zstd.compress(b"12 apples", &mut compressed).unwrap();

    assert_eq!(zstd::decode_all(&compressed[..]).unwrap(), b"12 apples");
}

#[test]
fn a_value_has_a_last_producer_epoch_only_with_tag_4() {
    let last_epoch = |tagged_fields: &[u8]| {
        let bytes = [&1_i16.to_be_bytes()[..], &[0; 32], tagged_fields].concat(); // Version 1, with all fields zero.
        let Value::Known(fields) = Value::parse(&bytes).unwrap() else { panic!("an unknown version") };
        fields.last_producer_epoch()
    };

    // The number of fields, and then each field's tag, length and bytes.
    assert_eq!(last_epoch(&[0]), None);
    assert_eq!(last_epoch(&[1, 4, 2, 0, 9]), Some(9));
}

#[test]
fn marker_batches_are_empty_until_the_first_marker_gets_the_base_offset() {
    let mut batches = MarkerBatches::new(Offset(5), 0);
    assert!(batches.is_empty());

    let end = EndTransactionMarker { committed: true, coordinator_epoch: 0 };
    let marker = TransactionMarker { producer_id: ProducerId(7), producer_epoch: 0, end };
    assert_eq!(batches.push(&marker, 0), Offset(5));
    assert!(!batches.is_empty());
}

#[test]
fn a_coordinators_error_has_kafkas_name() {
    assert_eq!(CoordinatorError::CoordinatorLoadInProgress.error_name(), "COORDINATOR_LOAD_IN_PROGRESS");
    assert_eq!(CoordinatorError::NotCoordinator.error_name(), "NOT_COORDINATOR");
}
