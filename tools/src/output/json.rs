//! Writes the commands' JSON so that it is safe to print on a terminal, and defines the JSON of errors, which all
//! commands share.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use redrive::Error;
use redrive::log_dir::Notice;
use serde::{Serialize, Serializer};
use serde_json::ser::{CompactFormatter, Formatter};

use crate::failure::Status;
use crate::output::text::is_hostile;

/// Writes a value as compact JSON, with control and invisible characters as `\u` escapes.
///
/// # Errors
/// The writer's error.
pub(crate) fn write_json(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    value.serialize(&mut serde_json::Serializer::with_formatter(out, SafeFormatter)).map_err(io::Error::from)
}

/// Writes a value as JSON, followed by a line feed.
///
/// # Errors
/// The writer's error.
pub fn write_line(out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
    write_json(out, value)?;
    out.write_all(b"\n")
}

/// Writes a field of an object that already has one: a comma, the name and the value. The name is not escaped.
pub(crate) fn write_field(out: &mut dyn Write, name: &str, value: &impl Serialize) -> io::Result<()> {
    write!(out, ",\"{name}\":")?;
    write_json(out, value)
}

/// Streams these values as [`Elements`].
pub(crate) fn write_elements(
    out: &mut dyn Write,
    mut values: impl Iterator<Item: Serialize>,
) -> io::Result<()> {
    let mut elements = Elements::default();
    values.try_for_each(|value| elements.push(out, &value))
}

/// Streams the elements of a JSON array.
#[derive(Debug, Default)]
pub(crate) struct Elements {
    any: bool,
}

impl Elements {
    /// Writes an element, preceded by a comma unless it is the first. The caller writes the brackets.
    ///
    /// # Errors
    /// The writer's error.
    pub(crate) fn push(&mut self, out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
        let has_predecessor = std::mem::replace(&mut self.any, true);
        if has_predecessor {
            out.write_all(b",")?;
        }
        write_json(out, value)
    }
}

struct SafeFormatter;

impl Formatter for SafeFormatter {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, writer: &mut W, fragment: &str) -> io::Result<()> {
        let mut unwritten = 0;
        for (at, c) in fragment.char_indices().filter(|&(_, c)| is_hostile(c)) {
            CompactFormatter.write_string_fragment(writer, &fragment[unwritten..at])?;
            for unit in c.encode_utf16(&mut [0; 2]) {
                write!(writer, "\\u{unit:04x}")?;
            }
            unwritten = at + c.len_utf8();
        }
        CompactFormatter.write_string_fragment(writer, &fragment[unwritten..])
    }
}

/// Returns the bytes in base64 if they are not valid UTF-8.
pub(crate) fn base64_unless_text(stored: &[u8]) -> Option<String> {
    str::from_utf8(stored).is_err().then(|| STANDARD.encode(stored))
}

/// Bytes in standard base64.
pub(crate) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// A path as text for JSON. Bytes that are not UTF-8 become U+FFFD.
pub(crate) fn path_text(path: &OsStr) -> String {
    String::from_utf8_lossy(path.as_bytes()).into_owned()
}

/// Serializes a duration as a number of seconds.
pub(crate) fn seconds<S: Serializer>(time: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(time.as_secs_f64())
}

/// Serializes named counts as a map, in their order.
pub(crate) fn as_map<S: Serializer>(counts: &[(&str, u64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(counts.iter().copied())
}

/// A notice about a skipped or suspicious entry of a log directory.
#[derive(Debug, Serialize)]
pub(crate) struct NoticeJson {
    path: String,
    reason: String,
}

impl From<&Notice> for NoticeJson {
    fn from(notice: &Notice) -> Self {
        Self { path: path_text(notice.path.as_os_str()), reason: notice.kind.to_string() }
    }
}

/// The error that refused a partition: its location and cause, and what a broker would do.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ErrorJson {
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    offset: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    position: Option<u64>,
    reason: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    transactional_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transactional_id_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    broker: Option<String>,
    /// The exit status that the error calls for.
    #[serde(skip)]
    pub(crate) status: Status,
}

impl ErrorJson {
    /// The error for a partition whose leader did not answer.
    pub(crate) fn unavailable(reason: impl ToString) -> Self {
        Self::new("unavailable", reason.to_string())
    }

    fn new(kind: &'static str, reason: String) -> Self {
        Self {
            kind,
            path: None,
            offset: None,
            position: None,
            reason,
            transactional_id: None,
            transactional_id_base64: None,
            broker: None,
            status: Status::Unreadable,
        }
    }
}

impl From<&Error> for ErrorJson {
    fn from(error: &Error) -> Self {
        let mut json = Self::new(error.kind(), error.to_string());
        json.status = Status::of_error(error);

        match error {
            Error::Corrupt(corruption) => {
                json.path = Some(path_text(corruption.path.as_os_str()));
                json.offset = Some(corruption.offset.0);
                json.position = Some(corruption.position);
                json.reason = corruption.reason.to_string();
                json.broker = Some(corruption.broker.to_string());
                if let Some(id) = &corruption.transactional_id {
                    json.transactional_id = Some(redrive::transaction_log::decode_utf8(id).into_owned());
                    json.transactional_id_base64 = base64_unless_text(id);
                }
            }
            Error::Unsupported { path, offset, position, reason, .. } => {
                json.path = Some(path_text(path.as_os_str()));
                json.offset = Some(offset.0);
                json.position = Some(*position);
                json.reason.clone_from(reason);
            }
            Error::Io { operation, path, source } => {
                json.path = Some(path_text(path.as_os_str()));
                json.reason = format!("cannot {operation}: {source}");
            }
            Error::NotRead { path, reason } => {
                json.path = Some(path_text(path.as_os_str()));
                json.reason = format!("is part of the log but cannot be read: {reason}");
            }
            Error::IoUnavailable { path: Some(path), .. }
            | Error::NotALogDirectory { path, .. }
            | Error::HeldByBroker { path } => {
                json.path = Some(path_text(path.as_os_str()));
            }
            _ => {}
        }
        json
    }
}

/// A refused partition.
#[derive(Debug, Serialize)]
pub(crate) struct RefusedJson {
    /// The partition number.
    pub(crate) partition: i32,
    /// The cause.
    pub(crate) error: ErrorJson,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_safe_and_the_same() {
        let text = "a\"\\\x1b\u{9b}\u{202e}\u{e0041}é\n\u{7f}";
        let mut json = Vec::new();
        write_line(&mut json, &text).unwrap();
        let json = String::from_utf8(json).unwrap();
        assert_eq!(json, "\"a\\\"\\\\\\u001b\\u009b\\u202e\\udb40\\udc41é\\n\\u007f\"\n");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }

    #[test]
    fn stored_bytes_are_given_only_where_text_is_not_enough() {
        assert_eq!(base64_unless_text("é".as_bytes()), None);
        assert_eq!(base64_unless_text(b"a\xff"), Some("Yf8=".to_owned()));
    }
}
