//! Scans a segment for `dump`, batch by batch, in every message format.
//!
//! With `--format kafka`, the scan ignores the corruption that `kafka-dump-log` ignores, and stops where that tool
//! fails. In redrive's own formats, it reports all corruption and continues as long as it can find the next batch.

use std::borrow::Cow;

use redrive::batch::{Batch, BatchFrame, Decompressor, FrameError, Limits, Record};
use redrive::internals::legacy::LegacyMessage;

use super::args::DumpArgs;
use super::event::{Damage, DumpEvent, RecordEvent, RecordFormat, ScanError, Sink, timestamp_type};
use super::input::{Found, LogFile, MAGIC_AT};

/// A batch of magic 2, or a message of magic 0 or 1.
pub(super) enum AnyBatch<'a> {
    Current(Batch<'a>),
    Legacy(LegacyMessage<'a>),
}

impl AnyBatch<'_> {
    pub(super) fn last_offset(&self) -> i64 {
        match self {
            Self::Current(batch) => batch.frame().last_offset().0,
            Self::Legacy(message) => message.offset().0,
        }
    }
}

/// Parses a batch of any format. A magic above 2 is read as 2, from a copy.
pub(super) fn parse_batch<'a>(bytes: &'a mut Cow<'_, [u8]>, magic: i8) -> Result<AnyBatch<'a>, FrameError> {
    if magic < 2 {
        return LegacyMessage::parse(bytes).map(|(message, _)| AnyBatch::Legacy(message));
    }
    if magic > 2 {
        bytes.to_mut()[MAGIC_AT] = 2;
    }
    BatchFrame::unchecked_fields(bytes).map(|frame| AnyBatch::Current(frame.without_crc_check()))
}

/// Scans a log from its first byte.
///
/// # Errors
/// [`ScanError`] where kafka-dump-log fails, or where corruption makes the rest unreadable.
pub(super) fn walk(
    log: &mut LogFile,
    args: &DumpArgs,
    limits: &Limits,
    sink: &mut dyn Sink,
) -> Result<(), ScanError> {
    let end = args.log_bytes_max().unwrap_or(u64::MAX);
    let mut state = Walk { args, limits, sink, decompressor: Decompressor::new(), previous_offset: -1 };
    let mut position = 0;
    let mut previous_last = None;

    loop {
        match log.batch_at(position, end)? {
            Found::Batch { bytes, magic } => {
                let size = bytes.len() as u64;
                if magic > 2 && !args.as_kafka() {
                    return Err(ScanError::damaged_at(position, FrameError::Magic { magic }));
                }
                let mut bytes = Cow::Borrowed(bytes);
                let batch =
                    parse_batch(&mut bytes, magic).map_err(|fault| ScanError::damaged_at(position, fault))?;
                let last = match &batch {
                    AnyBatch::Current(batch) => state.batch(batch, magic, position, previous_last)?,
                    AnyBatch::Legacy(message) => state.legacy_message(message, position)?,
                };
                previous_last = Some(last);
                position += size;
            }
            Found::End { left: 0, .. } => return Ok(()),
            Found::End { left, fault } => {
                // With `--max-bytes`, an incomplete batch only means that the limit was reached.
                if args.log_bytes_max().is_some() {
                    return Ok(());
                }
                state.sink.event(DumpEvent::Tail { bytes: left })?;
                if let Some(fault) = fault {
                    state.problem(None, position, fault)?;
                }
                return Ok(());
            }
            Found::NegativeMagic { offset } => {
                state.sink.event(DumpEvent::NegativeMagic { offset })?;
                let magic = -1;
                return Err(ScanError::damaged(Some(offset), Some(position), FrameError::Magic { magic }));
            }
            Found::Bad(fault) => return Err(ScanError::damaged_at(position, fault)),
        }
    }
}

/// The state of the scan of one segment.
struct Walk<'s> {
    args: &'s DumpArgs,
    limits: &'s Limits,
    sink: &'s mut dyn Sink,
    decompressor: Decompressor,
    /// The offset of the previous record. Like Kafka's tool, each file starts with −1.
    previous_offset: i64,
}

impl Walk<'_> {
    /// Reports corruption that kafka-dump-log ignores.
    fn problem(
        &mut self,
        offset: Option<i64>,
        position: u64,
        reason: impl ToString,
    ) -> Result<(), ScanError> {
        if self.args.as_kafka() {
            return Ok(());
        }
        let reason = reason.to_string();
        self.sink.event(DumpEvent::Problem(Damage { offset, position: Some(position), reason }))
    }

    /// Reports corruption that stops kafka-dump-log. The other formats continue with the next batch.
    fn fatal(&mut self, offset: i64, position: u64, reason: impl ToString) -> Result<(), ScanError> {
        if self.args.as_kafka() {
            return Err(ScanError::damaged(Some(offset), Some(position), reason));
        }
        self.problem(Some(offset), position, reason)
    }

    /// Shows a batch of magic 2 or above and returns its last offset. `previous_last` is the last offset of the
    /// previous batch.
    fn batch(
        &mut self,
        batch: &Batch<'_>,
        magic: i8,
        position: u64,
        previous_last: Option<i64>,
    ) -> Result<i64, ScanError> {
        let frame = *batch.frame();
        let base = frame.base_offset().0;
        let crc_mismatch = frame.verify().err();
        self.sink.event(DumpEvent::Batch { frame, magic, position, is_valid: crc_mismatch.is_none() })?;

        if let Some(mismatch) = crc_mismatch {
            self.problem(Some(base), position, mismatch)?;
        }
        // `parse_batch` has not validated the header's fields.
        if let Err(fault) = BatchFrame::new(frame.bytes()) {
            self.problem(Some(base), position, fault)?;
        }
        if let Some(last) = previous_last.filter(|last| base <= *last) {
            self.problem(
                Some(base),
                position,
                format!("the offset is not above {last}, the previous batch's last offset"),
            )?;
        }

        if self.args.is_deep() {
            self.records(batch, magic, position)?;
        } else if let Err(id) = frame.compression() {
            self.problem(Some(base), position, format!("compression codec id {id} is not defined"))?;
        }
        Ok(frame.last_offset().0)
    }

    /// Reports a batch that exceeds the decompression limit or needs a missing codec.
    fn unsupported(&mut self, offset: i64, position: u64, reason: impl ToString) -> Result<(), ScanError> {
        let offset = Some(offset);
        let position = Some(position);
        self.sink.event(DumpEvent::Unsupported(Damage { offset, position, reason: reason.to_string() }))
    }

    fn records(&mut self, batch: &Batch<'_>, magic: i8, position: u64) -> Result<(), ScanError> {
        let frame = *batch.frame();
        let base = frame.base_offset().0;
        if frame.records_count() < 0 {
            let reason = format!("header field recordsCount is {}", frame.records_count());
            // In redrive's own formats, `batch` has already reported this field.
            return if self.args.as_kafka() { self.fatal(base, position, reason) } else { Ok(()) };
        }

        // The records borrow the buffer, so move it out of `self`.
        let mut decompressor = std::mem::take(&mut self.decompressor);
        let result = match batch.records(&mut decompressor, self.limits) {
            Ok(mut records) => records.try_for_each(|record| match record {
                Ok(record) => self.record(&record, &frame, magic, position),
                Err(fault) => self.fatal(base, position, fault),
            }),
            Err(fault) if fault.is_unsupported() => self.unsupported(base, position, fault),
            Err(fault) => self.fatal(base, position, fault),
        };
        self.decompressor = decompressor;
        result
    }

    fn record(
        &mut self,
        record: &Record<'_>,
        frame: &BatchFrame<'_>,
        magic: i8,
        position: u64,
    ) -> Result<(), ScanError> {
        self.check_consecutive(record.offset.0)?;
        self.sink.event(DumpEvent::Record(RecordEvent {
            offset: record.offset.0,
            timestamp: record.timestamp,
            timestamp_type: timestamp_type(magic, frame.is_log_append_time()),
            key: record.key,
            value: record.value,
            format: RecordFormat::Current { record: *record, is_control: frame.is_control(), position },
        }))
    }

    /// Reports a record whose offset does not directly follow that of the previous record.
    fn check_consecutive(&mut self, offset: i64) -> Result<(), ScanError> {
        let previous = std::mem::replace(&mut self.previous_offset, offset);
        if previous.wrapping_add(1) != offset {
            self.sink.event(DumpEvent::NonConsecutive { previous, offset })?;
        }
        Ok(())
    }

    /// Shows a message of magic 0 or 1 and returns its offset field.
    fn legacy_message(&mut self, message: &LegacyMessage<'_>, position: u64) -> Result<i64, ScanError> {
        let offset = message.offset().0;
        let crc_mismatch = message.verify().err();
        self.sink.event(DumpEvent::Legacy {
            message: *message,
            position,
            is_valid: crc_mismatch.is_none(),
        })?;
        if let Some(mismatch) = crc_mismatch {
            self.problem(Some(offset), position, mismatch)?;
        }

        if self.args.is_deep() {
            let mut decompressor = std::mem::take(&mut self.decompressor);
            let records = match message.records(&mut decompressor, self.limits) {
                Ok(records) => records,
                Err(fault) if fault.is_unsupported() => {
                    self.unsupported(offset, position, fault)?;
                    return Ok(offset);
                }
                Err(fault) => {
                    self.fatal(offset, position, fault)?;
                    Vec::new()
                }
            };
            for record in records {
                self.check_consecutive(record.offset.0)?;
                self.sink.event(DumpEvent::Record(RecordEvent {
                    offset: record.offset.0,
                    timestamp: record.timestamp,
                    timestamp_type: timestamp_type(message.magic(), message.is_log_append_time()),
                    key: record.key,
                    value: record.value,
                    format: RecordFormat::Legacy { is_valid: record.is_valid, crc: record.crc },
                }))?;
            }
            self.decompressor = decompressor;
        }
        Ok(offset)
    }
}
