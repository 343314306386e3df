//! Reads message formats 0 and 1, at which the engine's consumer stops. Each message is converted to a batch of
//! format 2.
//!
//! These formats have no producers, so no transaction hides their records.

use std::path::Path;

use redrive::Error;
use redrive::batch::{BatchBuilder, Decompressor, Limits, NewRecord};
use redrive::internals::legacy::{LegacyError, LegacyMessage};
use redrive::internals::unsupported;
use redrive::log::{LogView, ReadUpTo};
use redrive::producer_state::Isolation;
use redrive::segment::SegmentFileKind;
use redrive::types::Offset;

use crate::input::partition::segment_path;

/// The size of one read from the log. Conversion also stops once its output has reached this size.
const BYTES_MAX: u32 = 1 << 20;

/// Converts the old messages that begin at offset `start`, until a batch of format 2 or the size limit is reached. The
/// result is empty if the log has no old message at `start`.
///
/// Fails if the first message cannot be converted. If a later one cannot, the result ends before that message.
pub(super) fn convert_from(
    log: &LogView,
    directory: &Path,
    start: Offset,
    isolation: Isolation,
    limits: &Limits,
) -> Result<Vec<u8>, Error> {
    let up_to = match isolation {
        Isolation::ReadUncommitted => ReadUpTo::HighWatermark,
        Isolation::ReadCommitted => ReadUpTo::LastStable,
    };
    let at_least_one_batch = true;
    let read = log.read(start, BYTES_MAX, up_to, at_least_one_batch)?;
    let Some((base_offset, position)) = read.position else { return Ok(Vec::new()) };

    let mut batches = Vec::new();
    let mut decompressor = Decompressor::new();
    let mut rest = &read.bytes[..];
    while batches.len() < BYTES_MAX as usize
        && let Ok((message, after)) = LegacyMessage::parse(rest)
        && message.verify().is_ok()
    {
        match convert(&message, &mut decompressor, limits) {
            Ok(batch) => batches.extend(batch),
            Err(fault) if batches.is_empty() => {
                let path = segment_path(directory, base_offset, SegmentFileKind::Log);
                let offset = message.offset();
                return Err(match fault.is_unsupported() {
                    true => unsupported(path, offset, position, fault.to_string()),
                    false => Error::NotRead {
                        path,
                        reason: format!(
                            "the message at offset {offset}, byte {position}, is corrupt: {fault}"
                        ),
                    },
                });
            }
            Err(_) => break,
        }
        rest = after;
    }
    Ok(batches)
}

fn convert(
    message: &LegacyMessage<'_>,
    decompressor: &mut Decompressor,
    limits: &Limits,
) -> Result<Vec<u8>, LegacyError> {
    let records = message.records(decompressor, limits)?;
    let mut builder = BatchBuilder::new(records.first().map_or(message.offset(), |first| first.offset));
    if message.is_log_append_time() {
        builder.log_append_time(message.timestamp());
    }
    for record in records {
        if !record.is_valid {
            return Err(LegacyError::InnerCrc(record.offset));
        }
        let new =
            NewRecord { timestamp: record.timestamp, key: record.key, value: record.value, headers: &[] };
        builder.push_at(record.offset, &new).map_err(LegacyError::Conversion)?;
    }
    builder.build().map_err(LegacyError::Conversion)
}
