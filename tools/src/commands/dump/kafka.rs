//! Prints the events of a `dump` exactly as `kafka-dump-log` of Kafka 4.4 does.
//!
//! Scripts parse that output, so even its quirks are kept, such as a line that ends halfway where the tool fails.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::io::{self, Write};

use redrive::batch::{BatchFrame, Compression, ControlRecord, ControlRecordType, Record};
use redrive::internals::legacy::LegacyMessage;
use redrive::producer_state::ProducerEntry;
use redrive::transaction_log::decode_utf8;

use super::args::DumpArgs;
use super::event::{DumpEvent, RecordEvent, RecordFormat, ScanError, Sink, timestamp_type};
use crate::decoders::json::Escaping;
use crate::decoders::{self, Decoded, DecoderKind};
use crate::output::text::sanitize;

/// Writes Kafka's lines, and collects the summary that Kafka's tool prints on standard error at its end.
pub(super) struct KafkaSink<'w> {
    out: &'w mut dyn Write,
    args: &'w DumpArgs,
    /// Escape control characters, because standard output is a terminal.
    escape_control: bool,
    /// The current file's path, as given and absolute.
    path: String,
    absolute_path: String,
    /// The absolute path of each file that has mismatches, with those mismatches.
    problems: Vec<(String, Problems)>,
    /// Messages for standard error, which come before the summary.
    messages: Vec<String>,
    /// The line that is being built.
    line: String,
}

/// One file's mismatches, in kafka-dump-log's order. Each entry has the two numbers of its event. As in that tool, the
/// two maps keep only the last entry for a key.
#[derive(Default)]
struct Problems {
    index_mismatches: BTreeMap<i64, i64>,
    timestamp_mismatches: Vec<(i64, i64)>,
    out_of_order: Vec<(i64, i64)>,
    not_found: Vec<(i64, i64)>,
    non_consecutive: BTreeMap<i64, i64>,
}

/// An optional number as Java prints it.
struct OptionalLong(Option<i64>);

impl fmt::Display for OptionalLong {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => write!(f, "OptionalLong[{value}]"),
            None => f.write_str("OptionalLong.empty"),
        }
    }
}

/// Appends formatted text to the line; writing to a string cannot fail.
macro_rules! push {
    ($line:expr, $($format:tt)+) => {{
        let _ = write!($line, $($format)+);
    }};
}

impl<'w> KafkaSink<'w> {
    pub(super) fn new(out: &'w mut dyn Write, args: &'w DumpArgs, escape_control: bool) -> Self {
        Self {
            out,
            args,
            escape_control,
            path: String::new(),
            absolute_path: String::new(),
            problems: Vec::new(),
            messages: Vec::new(),
            line: String::new(),
        }
    }

    /// Begins a file.
    pub(super) fn begin(&mut self, path: &str, absolute_path: &str) -> Result<(), ScanError> {
        path.clone_into(&mut self.path);
        absolute_path.clone_into(&mut self.absolute_path);
        push!(self.line, "Dumping {path}");
        self.end_line()
    }

    /// Reports that the current file has a type that Kafka's tool does not know.
    pub(super) fn unknown_file(&mut self) {
        self.messages.push(format!("Ignoring unknown file {}", self.path));
    }

    /// The mismatches of the current file. The first call for a file adds an empty list.
    fn problems(&mut self) -> &mut Problems {
        let at = match self.problems.iter().position(|(path, _)| *path == self.absolute_path) {
            Some(at) => at,
            None => {
                self.problems.push((self.absolute_path.clone(), Problems::default()));
                self.problems.len() - 1
            }
        };
        let (_, problems) = &mut self.problems[at];
        problems
    }

    /// Writes what is in `line`, without a line end.
    fn write_line(&mut self) -> Result<(), ScanError> {
        if self.escape_control {
            self.out.write_all(sanitize(&self.line).as_bytes())?;
        } else {
            self.out.write_all(self.line.as_bytes())?;
        }
        self.line.clear();
        // One huge record must not hold memory until the end.
        self.line.shrink_to(1 << 20);
        Ok(())
    }

    fn end_line(&mut self) -> Result<(), ScanError> {
        self.write_line()?;
        Ok(self.out.write_all(b"\n")?)
    }

    /// Leaves the line unfinished, as Kafka's tool does where it fails.
    fn fail(&mut self, offset: i64, position: u64, reason: impl ToString) -> Result<(), ScanError> {
        self.write_line()?;
        Err(ScanError::damaged(Some(offset), Some(position), reason))
    }

    /// Writes everything for standard error. `has_failed` says that a failure has ended the dump early.
    ///
    /// # Errors
    /// Any error from the writer.
    pub(super) fn finish(self, has_failed: bool, err: &mut dyn Write) -> io::Result<()> {
        let mut text = String::new();
        for message in &self.messages {
            push!(text, "{message}\n");
        }
        // kafka-dump-log prints no summary after a failure.
        if !has_failed {
            for (path, problems) in self.problems {
                problems.write_summary(&path, &mut text);
            }
        }

        if self.escape_control {
            for line in text.lines() {
                writeln!(err, "{}", sanitize(line))?;
            }
            Ok(())
        } else {
            err.write_all(text.as_bytes())
        }
    }

    fn batch(
        &mut self,
        frame: &BatchFrame<'_>,
        magic: i8,
        position: u64,
        is_valid: bool,
    ) -> Result<(), ScanError> {
        push!(
            self.line,
            "baseOffset: {} lastOffset: {} count: {} baseSequence: {} lastSequence: {} producerId: {} \
             producerEpoch: {} partitionLeaderEpoch: {} isTransactional: {} isControl: {} deleteHorizonMs: {}",
            frame.base_offset(),
            frame.last_offset(),
            frame.records_count(),
            frame.base_sequence(),
            frame.last_sequence(),
            frame.producer_id(),
            frame.producer_epoch(),
            frame.partition_leader_epoch(),
            frame.is_transactional(),
            frame.is_control(),
            OptionalLong(frame.delete_horizon_ms())
        );

        let common = CommonFields {
            position,
            timestamp_type: timestamp_type(magic, frame.is_log_append_time()),
            timestamp: frame.max_timestamp(),
            size: frame.size(),
            magic,
            compression: frame.compression(),
            crc: frame.crc(),
            is_valid,
        };
        self.end_batch_line(frame.base_offset().0, &common)
    }

    fn legacy(
        &mut self,
        message: &LegacyMessage<'_>,
        position: u64,
        is_valid: bool,
    ) -> Result<(), ScanError> {
        push!(self.line, "offset: {}", message.offset());
        let common = CommonFields {
            position,
            timestamp_type: timestamp_type(message.magic(), message.is_log_append_time()),
            timestamp: message.timestamp(),
            size: message.size(),
            magic: message.magic(),
            compression: message.compression(),
            crc: message.crc(),
            is_valid,
        };
        self.end_batch_line(message.offset().0, &common)
    }

    fn end_batch_line(&mut self, offset: i64, common: &CommonFields) -> Result<(), ScanError> {
        let compression = match common.compression {
            Ok(compression) => compression,
            Err(id) => {
                return self.fail(
                    offset,
                    common.position,
                    format!("compression codec id {id} is not defined"),
                );
            }
        };
        push!(
            self.line,
            " position: {} {}: {} size: {} magic: {} compresscodec: {} crc: {} isvalid: {}",
            common.position,
            common.timestamp_type,
            common.timestamp,
            common.size,
            common.magic,
            compression,
            common.crc,
            common.is_valid
        );
        self.end_line()
    }

    fn record(&mut self, event: &RecordEvent<'_>) -> Result<(), ScanError> {
        let with_metadata = !self.args.skip_record_metadata;
        if with_metadata {
            self.record_metadata(event);
        }
        if let RecordFormat::Current { record, is_control: true, position } = event.format {
            if with_metadata {
                self.control(&record, position)?;
            }
        } else if self.args.prints_data() {
            self.data(event)?;
        }
        self.end_line()
    }

    fn record_metadata(&mut self, event: &RecordEvent<'_>) {
        let size = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i64);
        push!(
            self.line,
            "| offset: {} {}: {} keySize: {} valueSize: {}",
            event.offset,
            event.timestamp_type,
            event.timestamp,
            size(event.key),
            size(event.value)
        );
        match event.format {
            RecordFormat::Legacy { is_valid, crc } => push!(self.line, " isValid: {is_valid} crc: {crc}"),
            RecordFormat::Current { record, .. } => {
                push!(self.line, " sequence: {} headerKeys: [", record.sequence);
                for (number, header) in record.headers().enumerate() {
                    if number > 0 {
                        self.line.push(',');
                    }
                    self.line.push_str(&decode_utf8(header.key));
                }
                self.line.push(']');
            }
        }
    }

    fn control(&mut self, record: &Record<'_>, position: u64) -> Result<(), ScanError> {
        let offset = record.offset.0;
        let control = match ControlRecord::parse(record) {
            Ok(control) => control,
            Err(fault) => return self.fail(offset, position, fault),
        };
        if let Some(marker) = control.marker {
            let name = control.kind.name();
            let epoch = marker.coordinator_epoch;
            push!(self.line, " endTxnMarker: {name} coordinatorEpoch: {epoch}");
            return Ok(());
        }
        match (control.kind, decoders::kraft_control(control.kind.code(), control.value, Escaping::Kafka)) {
            (ControlRecordType::Kraft(_), Some(Ok((label, json)))) => push!(self.line, " {label} {json}"),
            (ControlRecordType::Kraft(_), Some(Err(reason))) => return self.fail(offset, position, reason),
            (kind, _) => push!(self.line, " controlType: UNKNOWN({})", kind.code()),
        }
        Ok(())
    }

    fn data(&mut self, event: &RecordEvent<'_>) -> Result<(), ScanError> {
        if self.args.decoder() == DecoderKind::Plain {
            let text = |bytes| decode_utf8(bytes);
            self.key_and_payload(event.key.map(text).as_deref(), event.value.map(text).as_deref());
            return Ok(());
        }

        let Some(key) = event.key else {
            self.write_line()?;
            return Err(ScanError::damaged(Some(event.offset), None, "the record has no key to decode"));
        };
        match decoders::decode(self.args.decoder(), event.offset, key, event.value, Escaping::Kafka) {
            Decoded::Record { key, value } => {
                self.key_and_payload(Some(&key), Some(value.as_deref().unwrap_or("<DELETE>")));
            }
            Decoded::Unknown(sentence) | Decoded::Failed(sentence) => {
                self.key_and_payload(Some(&sentence), None);
            }
        }
        Ok(())
    }

    fn key_and_payload(&mut self, key: Option<&str>, payload: Option<&str>) {
        for (name, text) in [("key", key), ("payload", payload)] {
            let Some(text) = text else { continue };
            if self.line.is_empty() {
                self.line.push('|');
            }
            push!(self.line, " {name}: {text}");
        }
    }

    fn producer(&mut self, entry: &ProducerEntry) -> Result<(), ScanError> {
        push!(
            self.line,
            "producerId: {} producerEpoch: {} coordinatorEpoch: {} currentTxnFirstOffset: {} lastTimestamp: {}",
            entry.producer_id,
            entry.producer_epoch,
            entry.coordinator_epoch,
            OptionalLong(entry.current_txn_first_offset.map(|offset| offset.0)),
            entry.last_timestamp
        );
        if let Some(batch) = entry.last_batch {
            push!(
                self.line,
                " firstSequence: {} lastSequence: {} lastOffset: {} offsetDelta: {} timestamp: {}",
                batch.first_sequence(),
                batch.last_sequence,
                batch.last_offset,
                batch.offset_delta,
                entry.last_timestamp
            );
        }
        self.end_line()
    }
}

/// The fields at the end of a batch's line, which all message formats share.
struct CommonFields {
    position: u64,
    timestamp_type: &'static str,
    timestamp: i64,
    size: usize,
    magic: i8,
    compression: Result<Compression, u8>,
    crc: u32,
    is_valid: bool,
}

impl Problems {
    /// Appends the summary of the file `path` to `text`, with a section for each kind of mismatch.
    fn write_summary(self, path: &str, text: &mut String) {
        // Appends the heading, and a line for each pair of numbers. Each number follows its label, as in
        // "  Index offset: 5, log offset: 7".
        let mut section = |heading: &str, [first_label, second_label]: [&str; 2], pairs: &[(i64, i64)]| {
            if !pairs.is_empty() {
                push!(text, "{heading}{path}\n");
            }
            for (first, second) in pairs {
                push!(text, "{first_label}{first}{second_label}{second}\n");
            }
        };

        let index_mismatches = Vec::from_iter(self.index_mismatches.into_iter().rev());
        let non_consecutive = Vec::from_iter(self.non_consecutive);
        section("Mismatches in :", ["  Index offset: ", ", log offset: "], &index_mismatches);
        section(
            "Found timestamp mismatch in :",
            ["  Index timestamp: ", ", log timestamp: "],
            &self.timestamp_mismatches,
        );
        section(
            "Found out of order timestamp in :",
            ["  Index timestamp: ", ", Previously indexed timestamp: "],
            &self.out_of_order,
        );
        section(
            "The following indexed offsets are not found in :",
            ["Indexed offset: ", ", found log offset: "],
            &self.not_found,
        );
        section("Non-consecutive offsets in ", ["  ", " is followed by "], &non_consecutive);
    }
}

impl Sink for KafkaSink<'_> {
    fn event(&mut self, event: DumpEvent<'_>) -> Result<(), ScanError> {
        match event {
            DumpEvent::Batch { frame, magic, position, is_valid } => {
                return self.batch(&frame, magic, position, is_valid);
            }
            DumpEvent::Legacy { message, position, is_valid } => {
                return self.legacy(&message, position, is_valid);
            }
            DumpEvent::Record(record) => return self.record(&record),
            DumpEvent::Producer(entry) => return self.producer(entry),
            DumpEvent::NegativeMagic { offset } => {
                push!(self.line, "offset: {offset}");
                return self.write_line();
            }
            DumpEvent::Unsupported(batch) => return Err(ScanError::Unsupported(batch)),
            DumpEvent::LogStart(base) => push!(self.line, "Log starting offset: {base}"),
            DumpEvent::SnapshotStart { end_offset, epoch } => {
                push!(self.line, "Snapshot end offset: {end_offset}, epoch: {epoch}");
            }
            DumpEvent::Tail { bytes } => {
                let name = self.path.rsplit('/').next().unwrap_or_default();
                push!(self.line, "Found {bytes} invalid bytes at the end of {name}");
            }
            DumpEvent::EmptyIndex => push!(self.line, "{} is empty.", self.path),
            DumpEvent::Sane => push!(self.line, "{} passed sanity check.", self.path),
            DumpEvent::OffsetIndexEntry { offset, position } => {
                push!(self.line, "offset: {offset} position: {position}");
            }
            DumpEvent::TimeIndexEntry { timestamp, offset } => {
                push!(self.line, "timestamp: {timestamp} offset: {offset}");
            }
            DumpEvent::Aborted(entry) => push!(
                self.line,
                "version: 0 producerId: {} firstOffset: {} lastOffset: {} lastStableOffset: {}",
                entry.producer_id,
                entry.first_offset,
                entry.last_offset,
                entry.last_stable_offset
            ),
            DumpEvent::NonConsecutive { previous, offset } => {
                self.problems().non_consecutive.insert(previous, offset);
            }
            DumpEvent::IndexMismatch { index_offset, log_offset } => {
                self.problems().index_mismatches.insert(index_offset, log_offset);
            }
            DumpEvent::TimestampMismatch { index_timestamp, log_timestamp } => {
                self.problems().timestamp_mismatches.push((index_timestamp, log_timestamp));
            }
            DumpEvent::TimestampOutOfOrder { timestamp, previous } => {
                self.problems().out_of_order.push((timestamp, previous));
            }
            DumpEvent::OffsetNotFound { index_offset, log_offset } => {
                self.problems().not_found.push((index_offset, log_offset));
            }
            DumpEvent::BadSnapshot { kafka, .. } => {
                self.messages.push(kafka);
            }
            // Only redrive's own formats report these.
            DumpEvent::Padding { .. } | DumpEvent::Item(..) | DumpEvent::Problem(_) => {}
        }

        // Only some of the events above have begun a line.
        if self.line.is_empty() { Ok(()) } else { self.end_line() }
    }
}
