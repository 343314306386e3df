//! Formats JSON for `dump`, with the same escapes as `kafka-dump-log`, or with further escapes for a terminal.
//!
//! Values are written straight into text, without a tree in between. So a record needs only a small multiple of its
//! size in memory.

use std::io::{self, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use redrive::Uuid;
use redrive::internals::{Message, Token, Visitor};
use redrive::offsets_log::FormatError;
use redrive::transaction_log::decode_utf8;
use serde::{Serialize, Serializer};
use serde_json::ser::{CharEscape, CompactFormatter, Formatter};

use crate::output::text::is_hostile;

/// Which characters of a string are escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Escaping {
    /// The same characters as in Kafka's tool: the quotation mark, the backslash, and those below U+0020.
    Kafka,
    /// Also every character that can confuse a terminal or a reader; see [`is_hostile`].
    Safe,
}

/// Builds an anonymous struct that derives `Serialize`, with camelCase names in the order given. A field may be
/// marked `#[flatten]`, or `#[optional]` to omit it when `None`.
macro_rules! object {
    // The rules that start with `@` are internal. They move one field at a time into the list in brackets, where it has
    // the form `name (serde options) type = value;`. The last rule starts that process.
    //
    // No field is left: define the struct, with one type parameter for each field, and construct it.
    (@ [$($name:ident ($($serde:tt)*) $type:ty = $value:expr;)*] $(,)?) => {{
        #[derive(serde::Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Object<$($name),*> { $(#[serde($($serde)*)] $name: $type),* }
        Object { $($name: $value),* }
    }};
    // The next field is optional.
    (@ [$($done:tt)*] #[optional] $name:ident: $value:expr, $($rest:tt)*) => {
        object!(@ [$($done)* $name (skip_serializing_if = "Option::is_none") Option<$name> = $value;] $($rest)*)
    };
    // The next field is plain or flattened.
    (@ [$($done:tt)*] $(#[$serde:ident])? $name:ident: $value:expr, $($rest:tt)*) => {
        object!(@ [$($done)* $name ($($serde)?) $name = $value;] $($rest)*)
    };
    ($($fields:tt)*) => { object!(@ [] $($fields)*,) };
}
pub(crate) use object;

/// Text that is already formatted. [`JsonStyle`] writes it verbatim.
pub(crate) struct Raw(pub(crate) String);

impl Serialize for Raw {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0.as_bytes())
    }
}

/// A serde formatter that writes either JSON, or a flat object as the text `{ name=value name=value}`.
pub(crate) struct JsonStyle {
    escaping: Escaping,
    is_text: bool,
    /// Whether a member's name is being written as text, which has no quotes.
    in_name: bool,
}

impl JsonStyle {
    pub(crate) const TEXT: Self = Self { is_text: true, ..Self::json(Escaping::Safe) };

    pub(crate) const fn json(escaping: Escaping) -> Self {
        Self { escaping, is_text: false, in_name: false }
    }

    pub(crate) fn format(self, value: impl Serialize) -> String {
        let mut serializer = serde_json::Serializer::with_formatter(Vec::with_capacity(512), self);
        value.serialize(&mut serializer).expect("all keys are strings");
        String::from_utf8(serializer.into_inner()).expect("all fragments are UTF-8")
    }
}

impl Formatter for JsonStyle {
    fn begin_object_key<W: ?Sized + Write>(&mut self, out: &mut W, first: bool) -> io::Result<()> {
        self.in_name = self.is_text;
        if self.is_text { out.write_all(b" ") } else { CompactFormatter.begin_object_key(out, first) }
    }

    fn begin_object_value<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        let separator = if self.in_name { b"=" } else { b":" };
        self.in_name = false;
        out.write_all(separator)
    }

    fn begin_string<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        if self.in_name { Ok(()) } else { out.write_all(b"\"") }
    }

    fn end_string<W: ?Sized + Write>(&mut self, out: &mut W) -> io::Result<()> {
        self.begin_string(out)
    }

    // Only `Raw` serializes as bytes, so this is its text.
    fn write_byte_array<W: ?Sized + Write>(&mut self, out: &mut W, raw: &[u8]) -> io::Result<()> {
        out.write_all(raw)
    }

    fn write_char_escape<W: ?Sized + Write>(&mut self, out: &mut W, escape: CharEscape) -> io::Result<()> {
        match escape {
            // Kafka writes upper-case digits.
            CharEscape::AsciiControl(byte) => write!(out, "\\u{byte:04X}"),
            escape => CompactFormatter.write_char_escape(out, escape),
        }
    }

    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        // Printable ASCII is ruled out first, because it is the usual case.
        let needs_escape =
            |c: char| !matches!(c, ' '..='~') && self.escaping == Escaping::Safe && is_hostile(c);
        let mut start = 0;
        for (at, found) in text.match_indices(needs_escape) {
            out.write_all(&text.as_bytes()[start..at])?;
            found.encode_utf16().try_for_each(|unit| write!(out, "\\u{unit:04X}"))?;
            start = at + found.len();
        }
        out.write_all(&text.as_bytes()[start..])
    }
}

/// Decodes a message of a known version to a JSON object. The text is at most about twenty times as long as the bytes.
pub(crate) fn message(
    table: &Message,
    version: i16,
    bytes: &[u8],
    escaping: Escaping,
) -> Result<String, FormatError> {
    let mut json = MessageJson { out: String::new(), escaping };
    table.visit(version, bytes, &mut json).map(|()| json.out)
}

struct MessageJson {
    out: String,
    escaping: Escaping,
}

impl Visitor for MessageJson {
    fn token(&mut self, token: Token<'_>) {
        let out = &mut self.out;
        if !matches!(token, Token::EndArray | Token::EndStruct | Token::Name(_)) {
            separate(out);
        }
        match token {
            Token::Name(name) => push_name(out, name),
            Token::Null => out.push_str("null"),
            Token::Integer(number) => out.push_str(&number.to_string()),
            Token::Uuid(bytes) => out.push_str(&format!("\"{}\"", Uuid(bytes))),
            Token::Text(bytes) => push_utf8(out, bytes, self.escaping),
            Token::Bytes(bytes) => push_base64(out, bytes),
            Token::StartArray => out.push('['),
            Token::EndArray => out.push(']'),
            Token::StartStruct => out.push('{'),
            Token::EndStruct => out.push('}'),
        }
    }

    /// Omits a field that has its default value.
    fn tagged(&mut self, name: &'static str, default: &'static str, value: impl FnOnce(&mut Self)) {
        let before = self.out.len();
        push_name(&mut self.out, name);
        let start = self.out.len();
        value(self);
        if self.out[start..] == *default {
            self.out.truncate(before);
        }
    }
}

/// Appends bytes as a JSON string in standard base64.
fn push_base64(out: &mut String, bytes: &[u8]) {
    out.push('"');
    STANDARD.encode_string(bytes, out);
    out.push('"');
}

/// Appends a JSON string of bytes that should be UTF-8, as Java decodes them.
fn push_utf8(out: &mut String, bytes: &[u8], escaping: Escaping) {
    out.push_str(&JsonStyle::json(escaping).format(decode_utf8(bytes)));
}

/// Appends the name of a member, after a comma if one is needed.
fn push_name(out: &mut String, name: &str) {
    separate(out);
    out.push('"');
    out.push_str(name);
    out.push_str("\":");
}

/// Appends a comma, unless `out` is empty or ends with an opening bracket or a member's name.
fn separate(out: &mut String) {
    if !matches!(out.as_bytes().last(), None | Some(b'{' | b'[' | b':')) {
        out.push(',');
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    #[test]
    fn each_mode_escapes_its_characters() {
        let text = "a\"\\/\u{8}\t\n\u{c}\r\u{1}\u{1b}\u{7f}\u{202e}é\u{e0041}";
        let mut kafka = String::new();
        push_utf8(&mut kafka, text.as_bytes(), Escaping::Kafka);
        assert_eq!(kafka, "\"a\\\"\\\\/\\b\\t\\n\\f\\r\\u0001\\u001B\u{7f}\u{202e}é\u{e0041}\"");
        let mut safe = String::new();
        push_utf8(&mut safe, text.as_bytes(), Escaping::Safe);
        assert_eq!(safe, r#""a\"\\/\b\t\n\f\r\u0001\u001B\u007F\u202Eé\uDB40\uDC41""#);
        for json in [kafka, safe] {
            assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }
    }

    #[test]
    fn members_are_separated() {
        let mut out = String::from("{");
        push_name(&mut out, "a");
        out.push('[');
        for i in 0..2 {
            separate(&mut out);
            let _ = write!(out, "{i}");
        }
        out.push(']');
        push_name(&mut out, "b");
        push_base64(&mut out, b"x");
        assert_eq!(out, r#"{"a":[0,1],"b":"eA==""#);
    }
}
