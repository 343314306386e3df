//! Prints the events of a `dump` in redrive's own formats: text, JSON and NDJSON. Each event becomes one line or
//! object.

use std::io::{self, Write};

use redrive::batch::{BatchFrame, Compression, ControlRecord, Header, Record};
use redrive::internals::legacy::LegacyMessage;
use redrive::producer_state::ProducerEntry;
use redrive::transaction_log::decode_utf8;
use serde::{Serialize, Serializer};
use serde_json::Value;

use super::args::{DumpArgs, DumpFormat};
use super::event::{Damage, DumpEvent, RecordEvent, RecordFormat, ScanError, Sink, timestamp_type};
use crate::decoders::json::{Escaping, JsonStyle, Raw, object};
use crate::decoders::{self, Decoded, DecoderKind};
use crate::output::json::{base64, base64_unless_text};
use crate::output::text::sanitize;

const JSON: JsonStyle = JsonStyle::json(Escaping::Safe);

/// Writes redrive's own formats, and also reports corruption on standard error.
pub(super) struct OwnSink<'w> {
    out: &'w mut dyn Write,
    err: &'w mut dyn Write,
    args: &'w DumpArgs,
    /// The current file's path.
    path: String,
    /// The number of files so far, and of items in the current file. In JSON, each one but the first follows a comma.
    files: usize,
    items: usize,
    has_reported_problem: bool,
    /// Whether some input was left unread for a reason other than corruption.
    pub(super) unreadable: bool,
}

/// A list of names and values, which is serialized as an object.
struct FieldList<'a>(&'a [(&'static str, Value)]);

impl Serialize for FieldList<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().cloned())
    }
}

impl<'w> OwnSink<'w> {
    pub(super) fn begin(
        out: &'w mut dyn Write,
        err: &'w mut dyn Write,
        args: &'w DumpArgs,
    ) -> io::Result<Self> {
        if args.format == DumpFormat::Json {
            out.write_all(b"{\"files\":[")?;
        }
        Ok(Self {
            out,
            err,
            args,
            path: String::new(),
            files: 0,
            items: 0,
            has_reported_problem: false,
            unreadable: false,
        })
    }

    pub(super) fn begin_file(&mut self, path: &str, kind: &str) -> io::Result<()> {
        self.path = path.to_owned();
        self.files += 1;
        self.items = 0;
        if self.args.format != DumpFormat::Json {
            return self.write("file", object! { path: path, file_kind: self.word(kind) });
        }
        let comma = if self.files > 1 { "," } else { "" };
        let path = JSON.format(path);
        write!(self.out, "{comma}\n{{\"path\":{path},\"fileKind\":\"{kind}\",\"items\":[")
    }

    /// Ends a file. `damage` is the error that stopped the scan, if any.
    pub(super) fn end_file(&mut self, damage: Option<Damage>) -> io::Result<()> {
        if let Some(damage) = damage {
            self.problem(&damage)?;
        }
        if self.args.format == DumpFormat::Json { self.out.write_all(b"]}") } else { Ok(()) }
    }

    /// Ends the output, and returns whether any error was reported.
    pub(super) fn finish(self) -> io::Result<bool> {
        if self.args.format == DumpFormat::Json {
            self.out.write_all(b"\n]}\n")?;
        }
        Ok(self.has_reported_problem)
    }

    fn is_text(&self) -> bool {
        self.args.format == DumpFormat::Text
    }

    /// Writes one item: a line of text, or a JSON object.
    fn write(&mut self, kind: &str, fields: impl Serialize) -> io::Result<()> {
        self.items += 1;
        if self.is_text() {
            let indent = if kind == "record" { "  " } else { "" };
            let fields = JsonStyle::TEXT.format(fields);
            // The slice drops the object's enclosing braces.
            return writeln!(self.out, "{indent}{kind}{}", &fields[1..fields.len() - 1]);
        }
        let item = JSON.format(object! { kind: kind, #[flatten] fields: fields });
        match self.args.format {
            DumpFormat::Json => write!(self.out, "{}\n{item}", if self.items > 1 { "," } else { "" }),
            _ => writeln!(self.out, "{item}"),
        }
    }

    /// A fixed name, which the text format does not quote.
    fn word(&self, word: &str) -> Raw {
        Raw(if self.is_text() { word.to_owned() } else { JSON.format(word) })
    }

    /// Formats bytes: as base64 in JSON, and decoded as UTF-8 in the text format.
    fn bytes(&self, bytes: Option<&[u8]>) -> Option<String> {
        bytes.map(|bytes| if self.is_text() { decode_utf8(bytes).into_owned() } else { base64(bytes) })
    }

    fn codec(&self, compression: Result<Compression, u8>) -> Raw {
        compression.map_or_else(|id| Raw(id.to_string()), |codec| self.word(codec.name()))
    }

    /// Reports corruption on standard error and, in the JSON formats, also in the output.
    fn problem(&mut self, damage: &Damage) -> io::Result<()> {
        self.has_reported_problem = true;
        if !self.is_text() {
            let path = self.path.clone();
            let Damage { offset, position, reason } = damage;
            self.write("error", object! { path: path, offset: offset, position: position, reason: reason })?;
        }

        // Keep both streams in file order on a terminal.
        self.out.flush()?;
        let location = match (damage.offset, damage.position) {
            (Some(offset), Some(position)) => format!(" at offset {offset}, byte {position}"),
            (Some(offset), None) => format!(" at offset {offset}"),
            (None, Some(position)) => format!(" at byte {position}"),
            (None, None) => String::new(),
        };
        let sentence = format!("{}{location}: {}", self.path, damage.reason);
        writeln!(self.err, "{}", sanitize(&sentence))
    }

    fn problem_at_offset(&mut self, offset: i64, reason: String) -> io::Result<()> {
        self.problem(&Damage { offset: Some(offset), position: None, reason })
    }

    /// Reports corruption without a location in the file.
    fn file_problem(&mut self, reason: String) -> io::Result<()> {
        self.problem(&Damage { offset: None, position: None, reason })
    }

    fn batch(&mut self, frame: &BatchFrame<'_>, magic: i8, position: u64, is_valid: bool) -> io::Result<()> {
        let fields = object! {
            base_offset: frame.base_offset().0,
            last_offset: frame.last_offset().0,
            count: frame.records_count(),
            base_sequence: frame.base_sequence(),
            last_sequence: frame.last_sequence(),
            producer_id: frame.producer_id().0,
            producer_epoch: frame.producer_epoch(),
            partition_leader_epoch: frame.partition_leader_epoch(),
            is_transactional: frame.is_transactional(),
            is_control: frame.is_control(),
            delete_horizon_ms: frame.delete_horizon_ms(),
            position: position,
            timestamp_type: self.word(timestamp_type(magic, frame.is_log_append_time())),
            max_timestamp: frame.max_timestamp(),
            size: frame.size(),
            magic: magic,
            compression_codec: self.codec(frame.compression()),
            crc: frame.crc(),
            is_valid: is_valid,
        };
        self.write("batch", fields)
    }

    fn legacy(&mut self, message: &LegacyMessage<'_>, position: u64, is_valid: bool) -> io::Result<()> {
        let fields = object! {
            offset: message.offset().0,
            position: position,
            timestamp_type: self.word(timestamp_type(message.magic(), message.is_log_append_time())),
            timestamp: message.timestamp(),
            size: message.size(),
            magic: message.magic(),
            compression_codec: self.codec(message.compression()),
            crc: message.crc(),
            is_valid: is_valid,
        };
        self.write("message", fields)
    }

    fn producer(&mut self, entry: &ProducerEntry) -> io::Result<()> {
        let fields = object! {
            producer_id: entry.producer_id.0,
            producer_epoch: entry.producer_epoch,
            coordinator_epoch: entry.coordinator_epoch,
            current_txn_first_offset: entry.current_txn_first_offset.map(|offset| offset.0),
            last_timestamp: entry.last_timestamp,
            #[flatten] last_batch: entry.last_batch.map(|batch| object! {
                first_sequence: batch.first_sequence(),
                last_sequence: batch.last_sequence,
                last_offset: batch.last_offset.0,
                offset_delta: batch.offset_delta,
            }),
        };
        self.write("producer", fields)
    }

    fn record(&mut self, event: &RecordEvent<'_>) -> io::Result<()> {
        // Each group of fields stays `None` unless it applies to this record.
        let mut legacy = None;
        let mut current = None;
        let mut control = None;
        // Why the record cannot be decoded, and the byte position to report with that reason.
        let mut failure = None;
        let mut position = None;
        match event.format {
            RecordFormat::Legacy { is_valid, crc } => legacy = Some(object! { is_valid: is_valid, crc: crc }),
            RecordFormat::Current { record, is_control, position: batch_position } => {
                current = Some(object! { sequence: record.sequence, headers: self.headers(&record) });
                if is_control {
                    control = Some(self.control(&record, &mut failure));
                    position = Some(batch_position);
                }
            }
        }
        let prints_data = control.is_none() && self.args.prints_data();
        let data = if prints_data { Some(self.data(event, &mut failure)) } else { None };

        let size = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i64);
        let fields = object! {
            offset: event.offset,
            #[flatten] metadata: (!self.args.skip_record_metadata).then(|| object! {
                timestamp_type: self.word(event.timestamp_type),
                timestamp: event.timestamp,
                key_size: size(event.key),
                value_size: size(event.value),
                #[flatten] legacy: legacy,
                #[flatten] current: current,
            }),
            #[flatten] data: data,
            #[flatten] control: control,
        };
        self.write("record", fields)?;
        if let Some(reason) = failure {
            self.problem(&Damage { offset: Some(event.offset), position, reason })?;
        }
        Ok(())
    }

    /// Formats a record's headers: as objects in JSON, and as `key=value` in the text format.
    fn headers(&self, record: &Record<'_>) -> Raw {
        let mut list = String::new();
        for Header { key, value } in record.headers() {
            let text = decode_utf8(key);
            let base64 = base64_unless_text(key);
            let value = self.bytes(value);
            list += &match self.is_text() {
                true => format!("{}={},", JSON.format(text), JSON.format(value)),
                false => {
                    JSON.format(object! { key: text, #[optional] key_base64: base64, value: value }) + ","
                }
            };
        }
        Raw(format!("[{}]", list.trim_end_matches(',')))
    }

    /// The fields for a record's key and value, raw and decoded. The text format omits the raw bytes of a decoded
    /// record. If decoding fails, `failure` gets the reason.
    fn data(&self, event: &RecordEvent<'_>, failure: &mut Option<String>) -> impl Serialize + use<> {
        let mut decoded = None;
        let mut unknown = None;
        match (self.args.decoder(), event.key) {
            (DecoderKind::Plain, _) => {}
            (_, None) => *failure = Some("the record has no key to decode".to_owned()),
            (kind, Some(key)) => {
                match decoders::decode(kind, event.offset, key, event.value, Escaping::Safe) {
                    Decoded::Record { key, value } => {
                        decoded = Some(object! { decoded_key: Raw(key), decoded_value: value.map(Raw) })
                    }
                    Decoded::Unknown(message) => unknown = Some(message),
                    Decoded::Failed(message) => *failure = Some(message),
                }
            }
        }

        let raw = (!self.is_text() || decoded.is_none())
            .then(|| object! { key: self.bytes(event.key), value: self.bytes(event.value) });
        object! { #[flatten] raw: raw, #[flatten] decoded: decoded, #[optional] unknown: unknown }
    }

    /// The fields of a control record. If parsing fails, `failure` gets the reason.
    fn control(&self, record: &Record<'_>, failure: &mut Option<String>) -> Option<impl Serialize + use<>> {
        let ControlRecord { kind, value, marker } = match ControlRecord::parse(record) {
            Ok(control) => control,
            Err(fault) => {
                *failure = Some(fault.to_string());
                return None;
            }
        };

        let kraft = decoders::kraft_control(kind.code(), value, Escaping::Safe);
        let is_unknown_type = marker.is_none() && kraft.is_none();
        let mut kraft_json = None;
        match kraft {
            Some(Ok((_, json))) => kraft_json = Some(Raw(json)),
            Some(Err(reason)) => *failure = Some(reason),
            None => {}
        }

        Some(object! {
            control_type: self.word(kind.name()),
            #[optional] coordinator_epoch: marker.map(|marker| marker.coordinator_epoch),
            #[optional] control_type_id: marker.is_none().then(|| kind.code()),
            #[optional] value: is_unknown_type.then(|| self.bytes(value)),
            #[optional] control_value: kraft_json,
        })
    }
}

impl Sink for OwnSink<'_> {
    fn event(&mut self, event: DumpEvent<'_>) -> Result<(), ScanError> {
        let written = match event {
            DumpEvent::LogStart(base) => self.write("log", object! { log_starting_offset: base }),
            DumpEvent::SnapshotStart { end_offset, epoch } => {
                self.write("snapshot", object! { end_offset: end_offset, epoch: epoch })
            }
            DumpEvent::Batch { frame, magic, position, is_valid } => {
                self.batch(&frame, magic, position, is_valid)
            }
            DumpEvent::Legacy { message, position, is_valid } => self.legacy(&message, position, is_valid),
            DumpEvent::Record(record) => self.record(&record),
            DumpEvent::Producer(entry) => self.producer(entry),
            DumpEvent::Aborted(entry) => self.write(
                "abortedTransaction",
                object! {
                    producer_id: entry.producer_id.0,
                    first_offset: entry.first_offset.0,
                    last_offset: entry.last_offset.0,
                    last_stable_offset: entry.last_stable_offset.0,
                },
            ),
            DumpEvent::Tail { bytes } => self.write("tail", object! { invalid_bytes: bytes }),
            DumpEvent::EmptyIndex => self.write("emptyIndex", FieldList(&[])),
            DumpEvent::Sane => self.write("passedSanityCheck", FieldList(&[])),
            DumpEvent::Padding { bytes } => self.write("padding", object! { bytes: bytes }),
            DumpEvent::OffsetIndexEntry { offset, position } => {
                self.write("offsetIndexEntry", object! { offset: offset, position: position })
            }
            DumpEvent::TimeIndexEntry { timestamp, offset } => {
                self.write("timeIndexEntry", object! { timestamp: timestamp, offset: offset })
            }

            // The remaining events are mostly problems.
            DumpEvent::NonConsecutive { previous, offset } if offset <= previous => {
                self.problem_at_offset(offset, format!("the record follows one with offset {previous}"))
            }
            // Compaction leaves gaps, and a negative magic is reported by the error that follows.
            DumpEvent::NonConsecutive { .. } | DumpEvent::NegativeMagic { .. } => Ok(()),
            DumpEvent::IndexMismatch { index_offset, log_offset } => self.problem_at_offset(
                index_offset,
                format!("the batch that the index entry points at ends with offset {log_offset}"),
            ),
            DumpEvent::TimestampMismatch { index_timestamp, log_timestamp } => self.file_problem(format!(
                "time index entry with timestamp {index_timestamp}, the batch has {log_timestamp}"
            )),
            DumpEvent::TimestampOutOfOrder { timestamp, previous } => {
                self.file_problem(format!("time index entry with timestamp {timestamp} after {previous}"))
            }
            DumpEvent::OffsetNotFound { index_offset, log_offset: -1 } => {
                self.problem_at_offset(index_offset, "no batch ends with the offset of the entry".to_owned())
            }
            DumpEvent::OffsetNotFound { index_offset, log_offset } => self.problem_at_offset(
                index_offset,
                format!("no batch ends with the offset of the entry, the next one ends with {log_offset}"),
            ),
            DumpEvent::BadSnapshot { reason, .. } => self.file_problem(reason),
            DumpEvent::Item(kind, fields) => self.write(kind, FieldList(fields)),
            DumpEvent::Unsupported(batch) => {
                self.unreadable = true;
                self.problem(&batch)
            }
            DumpEvent::Problem(damage) => self.problem(&damage),
        };
        Ok(written?)
    }
}
