//! Checks the records that users write to `__consumer_offsets` themselves.
//!
//! Such writes are allowed, because a program may keep Kafka's offsets, or data of its own, in that topic. A key that
//! does not start with one of Kafka's record types belongs to no group, and its record is skipped when the topic is
//! read. Every other record must be well-formed, because a single malformed record would make all offsets in its
//! partition unreadable.

use crate::format::batch::{BatchFrame, CompressionError, Decompressor, Limits, RecordsError};
use crate::format::offsets_log::{CONSUMER_OFFSETS_TOPIC, Key};
use crate::log::AppendError;
use crate::log::validate::AppendRejection;
use crate::replay::check_offsets_record;
use crate::store::error::{Result, StoreError};

/// Whether a key is too short to have a record type. The store skips such a record, whereas Kafka's load refuses it.
pub(crate) fn is_untyped(key: &[u8]) -> bool {
    key.len() < size_of::<i16>()
}

pub(crate) fn check_record(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<()> {
    let stored = key.unwrap_or_default();
    if is_untyped(stored)
        || Key::parse(stored).is_ok_and(|key| check_offsets_record(key, stored, value).is_ok())
    {
        return Ok(());
    }
    let reason = "the record has the type of an offset or a group, but not its format; use another topic";
    Err(StoreError::invalid_name(CONSUMER_OFFSETS_TOPIC, reason))
}

/// Checks each record of a batch. A malformed batch passes here, because the log then rejects it with a better reason.
pub(crate) fn check_batch(batch: &[u8], limits: &Limits) -> Result<()> {
    let Ok((frame, _)) = BatchFrame::parse(batch) else { return Ok(()) };
    // Kafka keeps the offsets of every batch with a producer id pending until a marker. A batch outside a transaction
    // never gets a marker, so its offsets would stay pending for ever. Such offsets are refused below.
    let stays_pending = frame.producer_id().is_some() && !frame.is_transactional();
    let Ok(batch) = frame.verify() else { return Ok(()) };
    let mut decompressor = Decompressor::new();
    let records = match batch.records(&mut decompressor, limits) {
        Ok(records) => records,
        // The log's own attempt could succeed, with more free memory or a raised limit, and store unchecked records.
        Err(RecordsError::Compression(
            fault @ (CompressionError::OutOfMemory(_) | CompressionError::TooLarge { .. }),
        )) => return Err(AppendError::from(AppendRejection::DecompressedTooLarge(fault)).into()),
        Err(_) => return Ok(()),
    };

    for record in records.map_while(Result::ok) {
        check_record(record.key, record.value)?;
        let is_offset = matches!(record.key.map(Key::parse), Some(Ok(Key::Offset(_))));
        if stays_pending && is_offset && record.value.is_some() {
            let reason = "an offset with a producer id needs a transaction; use commit_offsets";
            return Err(StoreError::invalid_name(CONSUMER_OFFSETS_TOPIC, reason));
        }
    }
    Ok(())
}

#[cfg(all(test, feature = "lz4"))]
mod tests {
    use super::*;
    use crate::format::batch::{BatchBuilder, Compression, NewRecord};
    use crate::format::types::Offset;

    #[test]
    fn a_batch_that_is_too_large_to_check_is_rejected() {
        let record = NewRecord { timestamp: 0, key: None, value: Some(&[0; 100]), headers: &[] };
        let mut builder = BatchBuilder::new(Offset(0));
        builder.compression(Compression::Lz4).push(&record).unwrap();
        let batch = builder.build().unwrap();
        check_batch(&batch, &Limits::default()).unwrap();

        let checked = check_batch(&batch, &Limits { decompressed_bytes_max: 10 });

        assert!(matches!(checked, Err(StoreError::Rejected(_))), "{checked:?}");
    }
}
