//! Formats a record as text or JSON.

use std::borrow::Cow;
use std::io::{self, Write};

use redrive::batch::{ControlRecord, Record};
use redrive::producer_state::ConsumedRecord;
use redrive::transaction_log::decode_utf8;
use serde::Serialize;

use crate::output::console::{Paint, Style};
use crate::output::json::{base64, base64_unless_text};
use crate::output::text::{quoted, utc};

/// Longest key or value in text, in characters.
const CHARS_MAX: usize = 200;
/// The maximum number of headers shown in text.
const HEADERS_MAX: usize = 10;

/// The form in which keys, values and headers are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Payload {
    /// Truncated in text, and base64 in JSON.
    Default,
    /// Whole in text, and in JSON a string if they are valid UTF-8.
    FullText,
}

impl Payload {
    /// The value of a JSON field such as `key`.
    fn field(self, bytes: &[u8]) -> Cow<'_, str> {
        match self {
            Self::Default => base64(bytes).into(),
            Self::FullText => decode_utf8(bytes),
        }
    }

    /// The value of a JSON field such as `keyBase64`. It is present only if [`Self::field`] loses bytes, which happens
    /// with `FullText` when they are not valid UTF-8.
    fn exact(self, bytes: Option<&[u8]>) -> Option<String> {
        match self {
            Self::Default => None,
            Self::FullText => bytes.and_then(base64_unless_text),
        }
    }
}

/// A record, or a control record.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum RecordJson<'a> {
    Data(DataJson<'a>),
    Control(ControlJson),
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DataJson<'a> {
    offset: i64,
    timestamp: i64,
    timestamp_type: &'static str,
    key: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    headers: Vec<HeaderJson<'a>>,
    producer_id: i64,
    producer_epoch: i16,
    transactional: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HeaderJson<'a> {
    /// The key, decoded as Kafka decodes it.
    key: Cow<'a, str>,
    /// The stored bytes, if they are not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ControlJson {
    offset: i64,
    control: &'static str,
    producer_id: i64,
    producer_epoch: i16,
    /// Present for transaction markers.
    #[serde(skip_serializing_if = "Option::is_none")]
    coordinator_epoch: Option<i32>,
}

impl<'a> RecordJson<'a> {
    pub(super) fn new(consumed: &ConsumedRecord<'a>, payload: Payload) -> Self {
        let ConsumedRecord { record, batch } = consumed;
        let producer_id = batch.producer_id().0;
        let producer_epoch = batch.producer_epoch();
        if batch.is_control() {
            let (control, coordinator_epoch) = control(record);
            return Self::Control(ControlJson {
                offset: record.offset.0,
                control,
                producer_id,
                producer_epoch,
                coordinator_epoch,
            });
        }

        let headers = record.headers().map(|header| HeaderJson {
            key: decode_utf8(header.key),
            key_base64: base64_unless_text(header.key),
            value: header.value.map(|value| payload.field(value)),
            value_base64: payload.exact(header.value),
        });
        Self::Data(DataJson {
            offset: record.offset.0,
            timestamp: record.timestamp,
            timestamp_type: if batch.is_log_append_time() { "LogAppendTime" } else { "CreateTime" },
            key: record.key.map(|key| payload.field(key)),
            key_base64: payload.exact(record.key),
            value: record.value.map(|value| payload.field(value)),
            value_base64: payload.exact(record.value),
            headers: headers.collect(),
            producer_id,
            producer_epoch,
            transactional: batch.is_transactional(),
        })
    }
}

/// Returns a control record's type and a marker's coordinator epoch. A malformed one is UNKNOWN: consumers skip
/// it.
fn control(record: &Record<'_>) -> (&'static str, Option<i32>) {
    match ControlRecord::parse(record) {
        Ok(control) => (control.kind.name(), control.marker.map(|marker| marker.coordinator_epoch)),
        Err(_) => ("UNKNOWN", None),
    }
}

/// A record on one line.
pub(super) fn write_text(
    out: &mut dyn Write,
    consumed: &ConsumedRecord<'_>,
    payload: Payload,
    paint: Paint,
) -> io::Result<()> {
    let ConsumedRecord { record, batch } = consumed;
    let time = paint.style(Style::Dim, format_args!("{:<23}", utc(record.timestamp)));
    write!(out, "{:>12}  {time}  ", record.offset.0)?;
    let producer = format!("producer {} epoch {}", batch.producer_id(), batch.producer_epoch());
    if batch.is_control() {
        let (name, coordinator_epoch) = control(record);
        let epoch = coordinator_epoch.map_or_else(String::new, |epoch| format!(" coordinator epoch {epoch}"));
        return writeln!(out, "{}  {producer}{epoch}", paint.style(Style::Bold, name));
    }

    let chars_max = if payload == Payload::FullText { usize::MAX } else { CHARS_MAX };
    let shown = |bytes: Option<&[u8]>| {
        bytes.map_or_else(|| paint.style(Style::Dim, "null"), |bytes| quoted(bytes, chars_max))
    };
    write!(out, "{}: {}", shown(record.key), shown(record.value))?;
    for (number, header) in record.headers().enumerate() {
        if number == HEADERS_MAX && payload == Payload::Default {
            write!(out, "  … {} headers", record.headers().count())?;
            break;
        }
        write!(out, "  {}={}", quoted(header.key, chars_max), shown(header.value))?;
    }
    if batch.is_transactional() {
        write!(out, "  {}", paint.style(Style::Dim, format_args!("{producer}")))?;
    }
    writeln!(out)
}
