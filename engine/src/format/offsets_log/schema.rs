//! Messages that are described by a table of fields, and a decoder that reports their contents to a visitor.
//!
//! A table describes a message as Kafka's message format does (KIP-482): which fields a version has, in which order,
//! and which of them are tagged. Reading is as lenient as Kafka's: bytes after the last field are ignored, and if a tag
//! is repeated, its last occurrence counts.
//!
//! Comments about how a field is *shown* refer to the JSON that a visitor prints.

use super::wire::{FormatError, Reader};

/// Type of a field.
#[derive(Debug)]
pub(super) enum FieldKind {
    Int8,
    Int16,
    Uint16,
    Int32,
    Int64,
    /// 16 bytes, shown as 22 characters.
    Uuid,
    String,
    /// A string. If it is `consumer`, the [`FieldKind::Embedded`] fields after it can be decoded.
    ProtocolType,
    /// Shown in base64.
    Bytes,
    /// Bytes. If the group's protocol type is `consumer`, they hold a version and this message. They are shown as that
    /// message if they can be decoded, and otherwise in base64.
    Embedded(&'static Message),
    Array(&'static FieldKind),
    Struct(&'static [MessageField]),
}

/// A field of a message or structure.
#[derive(Debug)]
pub(super) struct MessageField {
    name: &'static str,
    kind: FieldKind,
    /// The first version that has the field.
    first_version: i16,
    /// The last version that has the field.
    last_version: i16,
    nullable_since: i16,
    /// `None` unless it is a tagged field.
    tag: Option<FieldTag>,
}

#[derive(Clone, Copy, Debug)]
struct FieldTag {
    number: u32,
    /// The JSON text of the field's default value. A field that has its default value is not shown.
    default: &'static str,
}

/// A mandatory field of every version.
pub(super) const fn field(name: &'static str, kind: FieldKind) -> MessageField {
    MessageField { name, kind, first_version: 0, last_version: i16::MAX, nullable_since: i16::MAX, tag: None }
}

impl MessageField {
    /// Only from this version on.
    pub(super) const fn since(mut self, version: i16) -> Self {
        self.first_version = version;
        self
    }

    /// Only up to this version, inclusive.
    pub(super) const fn until(mut self, version: i16) -> Self {
        self.last_version = version;
        self
    }

    /// May be null.
    pub(super) const fn nullable(mut self) -> Self {
        self.nullable_since = 0;
        self
    }

    /// Tagged; `default` is JSON text.
    pub(super) const fn tagged(mut self, tag: u32, default: &'static str) -> Self {
        self.tag = Some(FieldTag { number: tag, default });
        self
    }
}

/// A message: its fields in all versions.
#[derive(Debug)]
pub struct Message {
    /// Highest version; the lowest is 0.
    pub version_max: i16,
    /// First version with varint lengths and tagged fields.
    pub(super) flexible_since: i16,
    pub(super) fields: &'static [MessageField],
    /// The incompatible layout that a preview release wrote under the same version.
    preview: Option<&'static Message>,
}

/// A message that has only version 0 and is not flexible.
pub(super) const fn message(fields: &'static [MessageField]) -> Message {
    Message { version_max: 0, flexible_since: i16::MAX, fields, preview: None }
}

impl Message {
    pub(super) const fn up_to(self, version_max: i16) -> Self {
        Self { version_max, ..self }
    }

    pub(super) const fn flexible_since(self, flexible_since: i16) -> Self {
        Self { flexible_since, ..self }
    }

    pub(super) const fn or_preview(self, preview: &'static Message) -> Self {
        Self { preview: Some(preview), ..self }
    }
}

/// A part of a message, in the order of its JSON form.
#[derive(Clone, Copy, Debug)]
pub enum Token<'a> {
    /// The name of the field whose value follows.
    Name(&'static str),
    /// A null string, array or structure.
    Null,
    /// An integer of any width.
    Integer(i64),
    /// A UUID.
    Uuid([u8; 16]),
    /// A string, which should be UTF-8.
    Text(&'a [u8]),
    /// Opaque bytes.
    Bytes(&'a [u8]),
    /// The start of an array.
    StartArray,
    /// The end of an array.
    EndArray,
    /// The start of a structure.
    StartStruct,
    /// The end of a structure.
    EndStruct,
}

/// Receives the contents of a message.
pub trait Visitor {
    /// Whether the visitor ignores the contents. Embedded messages are then not read, because they cannot make the
    /// outer message invalid.
    const ONLY_VALIDATES: bool = false;

    /// Receives the next part.
    fn token(&mut self, token: Token<'_>);

    /// Receives a tagged field, with the JSON text of its default. `value` visits its value.
    fn tagged(&mut self, name: &'static str, default: &'static str, value: impl FnOnce(&mut Self));
}

/// The visitor `()` ignores the contents, so a visit with `&mut ()` only validates the message.
impl Visitor for () {
    const ONLY_VALIDATES: bool = true;

    fn token(&mut self, _: Token<'_>) {}

    fn tagged(&mut self, _: &'static str, _: &'static str, _: impl FnOnce(&mut Self)) {}
}

impl Message {
    /// Visits the fields of a known version. After an error the visit is incomplete.
    ///
    /// # Errors
    /// [`FormatError`].
    pub fn visit(&self, version: i16, bytes: &[u8], out: &mut impl Visitor) -> Result<(), FormatError> {
        self.decoder(version, bytes).fields(self.fields, out)
    }

    /// Validates a value, which starts with its version. It may have the layout of a preview release.
    pub(crate) fn check_value(&self, value: &[u8]) -> Result<(), FormatError> {
        let is_preview = || self.preview.is_some_and(|preview| preview.check_current_value(value).is_ok());
        match self.check_current_value(value) {
            Err(_) if is_preview() => Ok(()),
            result => result,
        }
    }

    /// Like `check_value`, but refuses the layout of a preview release.
    pub(super) fn check_current_value(&self, value: &[u8]) -> Result<(), FormatError> {
        let (version, _) = Reader::of_value(value, self.version_max, self.flexible_since)?;
        self.visit(version, &value[2..], &mut ())
    }

    fn decoder<'a>(&self, version: i16, bytes: &'a [u8]) -> Decoder<'a> {
        let reader = Reader::new(bytes, version >= self.flexible_since);
        Decoder { reader, version, is_consumer: false, accepts_structures: true }
    }

    /// Visits a message that is stored in a bytes field, or visits the raw bytes if they cannot be decoded.
    ///
    /// As in Kafka's tool, a negative version is read as 0, and a version above the highest known one is read as that
    /// highest version. In the second case, Kafka's tool cannot read a nested structure, so a message that has one is
    /// shown as raw bytes.
    fn visit_embedded(&self, bytes: &[u8], out: &mut impl Visitor) -> Result<(), FormatError> {
        if let Some((version, body)) = bytes.split_first_chunk() {
            let stated_version = i16::from_be_bytes(*version);
            let mut decoder = self.decoder(stated_version.clamp(0, self.version_max), body);
            decoder.accepts_structures = stated_version <= self.version_max;

            // Validate first, because the visitor cannot take back the tokens of a message that fails halfway.
            let is_valid = decoder.clone().fields(self.fields, &mut ()).is_ok();
            if is_valid {
                return decoder.fields(self.fields, out);
            }
        }
        out.token(Token::Bytes(bytes));
        Ok(())
    }
}

#[derive(Clone)]
struct Decoder<'a> {
    reader: Reader<'a>,
    version: i16,
    /// Whether a protocol type of `consumer` has been read, so that embedded messages can be decoded.
    is_consumer: bool,
    /// Whether structures inside the message can be read; see [`Message::visit_embedded`].
    accepts_structures: bool,
}

impl Decoder<'_> {
    /// Visits a message or structure: its untagged fields, and then its tagged fields.
    fn fields<V: Visitor>(
        &mut self,
        fields: &'static [MessageField],
        out: &mut V,
    ) -> Result<(), FormatError> {
        out.token(Token::StartStruct);
        for field in fields.iter().filter(|field| field.tag.is_none()) {
            if (field.first_version..=field.last_version).contains(&self.version) {
                out.token(Token::Name(field.name));
                let nullable = self.version >= field.nullable_since;
                self.value(&field.kind, nullable, field.name, out)?;
            }
        }

        // Tagged fields take two passes. The first validates them in stored order. For each field of the table,
        // `field_starts` gets a decoder that is positioned at the field's last occurrence.
        let outer = self.clone();
        let mut field_starts = Vec::new();
        self.reader.tagged_fields(|number, reader| {
            let index = fields.iter().position(|field| field.tag.is_some_and(|tag| tag.number == number));
            // An unknown tag is skipped.
            let Some(index) = index else { return Ok(false) };
            let mut decoder = Self { reader: *reader, ..outer };
            if !V::ONLY_VALIDATES {
                field_starts.resize(fields.len(), None);
                field_starts[index] = Some(decoder.clone());
            }
            decoder.tagged_value(&fields[index], &mut ())?;
            *reader = decoder.reader;
            Ok(true)
        })?;

        // The second pass visits them in the order of the table.
        for (field, decoder) in fields.iter().zip(field_starts) {
            if let (Some(tag), Some(mut decoder)) = (field.tag, decoder) {
                let mut result = Ok(());
                out.tagged(field.name, tag.default, |out| result = decoder.tagged_value(field, out));
                result?;
            }
        }
        out.token(Token::EndStruct);
        Ok(())
    }

    fn tagged_value(
        &mut self,
        field: &'static MessageField,
        out: &mut impl Visitor,
    ) -> Result<(), FormatError> {
        let nullable = self.version >= field.nullable_since;
        match &field.kind {
            // A tagged field marks a null structure with a varint. Other fields use a byte.
            FieldKind::Struct(fields) if nullable => {
                let is_null = self.reader.varint(field.name)? == 0;
                if is_null {
                    out.token(Token::Null);
                    return Ok(());
                }
                self.fields(fields, out)
            }
            kind => self.value(kind, nullable, field.name, out),
        }
    }

    fn value<V: Visitor>(
        &mut self,
        kind: &'static FieldKind,
        nullable: bool,
        name: &'static str,
        out: &mut V,
    ) -> Result<(), FormatError> {
        let is_string = matches!(kind, FieldKind::String | FieldKind::ProtocolType);
        let reader = &mut self.reader;
        let token = match kind {
            FieldKind::Int8 => Token::Integer(i8::from_be_bytes(reader.array(name)?).into()),
            FieldKind::Int16 => Token::Integer(i16::from_be_bytes(reader.array(name)?).into()),
            FieldKind::Uint16 => Token::Integer(u16::from_be_bytes(reader.array(name)?).into()),
            FieldKind::Int32 => Token::Integer(reader.i32(name)?.into()),
            FieldKind::Int64 => Token::Integer(reader.i64(name)?),
            FieldKind::Uuid => Token::Uuid(reader.array(name)?),

            FieldKind::Struct(fields) => {
                if !self.accepts_structures {
                    return Err(FormatError::Version(self.version));
                }
                // A nullable structure starts with a byte, which is negative for null.
                let is_null = nullable && i8::from_be_bytes(reader.array(name)?) < 0;
                if !is_null {
                    return self.fields(fields, out);
                }
                Token::Null
            }

            // The other kinds start with their length, which may stand for null.
            _ => match (reader.length(is_string, name)?, kind) {
                (None, _) if nullable => Token::Null,
                (None, _) => return Err(FormatError::Null(name)),
                (Some(count), FieldKind::Array(element)) => {
                    out.token(Token::StartArray);
                    let is_element_nullable = false;
                    for _ in 0..count {
                        self.value(element, is_element_nullable, name, out)?;
                    }
                    Token::EndArray
                }
                (Some(length), FieldKind::Embedded(message)) if self.is_consumer && !V::ONLY_VALIDATES => {
                    return message.visit_embedded(reader.take(length, name)?, out);
                }
                (Some(length), FieldKind::Bytes | FieldKind::Embedded(_)) => {
                    Token::Bytes(reader.take(length, name)?)
                }
                // The remaining kinds are strings.
                (Some(length), _) => {
                    let text = reader.take(length, name)?;
                    if matches!(kind, FieldKind::ProtocolType) && text == b"consumer" {
                        self.is_consumer = true;
                    }
                    Token::Text(text)
                }
            },
        };
        out.token(token);
        Ok(())
    }
}
