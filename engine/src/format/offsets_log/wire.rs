//! Reads and writes the primitive types of Kafka's message format (KIP-482), for the records of `__consumer_offsets`.
//!
//! Lengths have a fixed size, except in *flexible* versions, where they are unsigned varints of length + 1.

use crate::format::transaction_log::{STRING_BYTES_MAX, decode_utf8, write_unsigned_varint};

/// Why a key or value cannot be decoded or encoded. Most variants name the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FormatError {
    /// The bytes end too early.
    #[error("it ends inside {0}")]
    Ends(&'static str),
    /// A mandatory field is null.
    #[error("{0} is null")]
    Null(&'static str),
    /// A length exceeds the bytes that are left, or the limit of its type.
    #[error("{field} has length {length} with {left} bytes left")]
    Length {
        /// The field.
        field: &'static str,
        /// Its stated length.
        length: i32,
        /// The bytes after the length.
        left: usize,
    },
    /// A varint has more than five bytes.
    #[error("the variable-length integer of {0} has no end")]
    Varint(&'static str),
    /// Kafka 4.4 does not define this version of the value.
    #[error("version {0} is unknown")]
    Version(i16),
    /// A field is too long to encode.
    #[error("{field} has {length} bytes, above the limit of {most}")]
    TooLong {
        /// The field.
        field: &'static str,
        /// Its length.
        length: usize,
        /// The limit.
        most: usize,
    },
}

/// Reads forward through a key or value.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
    pub(super) is_flexible: bool,
}

impl<'a> Reader<'a> {
    #[inline(always)]
    pub(crate) fn new(rest: &'a [u8], is_flexible: bool) -> Self {
        Self { rest, is_flexible }
    }

    /// A reader of a key. Keys are never flexible.
    #[inline(always)]
    pub(super) fn of_key(key: &'a [u8]) -> Self {
        Self { rest: key, is_flexible: false }
    }

    /// Reads the version at the start of a value, and returns it with a reader of the fields.
    #[inline(always)]
    pub(super) fn of_value(
        value: &'a [u8],
        version_max: i16,
        flexible_since: i16,
    ) -> Result<(i16, Self), FormatError> {
        let mut reader = Self { rest: value, is_flexible: false };
        match i16::from_be_bytes(reader.array("version")?) {
            version if (0..=version_max).contains(&version) => {
                Ok((version, Self::new(reader.rest, version >= flexible_since)))
            }
            version => Err(FormatError::Version(version)),
        }
    }

    #[inline(always)]
    pub(super) fn take(&mut self, count: usize, field: &'static str) -> Result<&'a [u8], FormatError> {
        let (taken, rest) = self.rest.split_at_checked(count).ok_or(FormatError::Ends(field))?;
        self.rest = rest;
        Ok(taken)
    }

    #[inline(always)]
    pub(crate) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], FormatError> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(FormatError::Ends(field))?;
        self.rest = rest;
        Ok(*taken)
    }

    #[inline(always)]
    pub(crate) fn i32(&mut self, field: &'static str) -> Result<i32, FormatError> {
        self.array(field).map(i32::from_be_bytes)
    }

    #[inline(always)]
    pub(super) fn i64(&mut self, field: &'static str) -> Result<i64, FormatError> {
        self.array(field).map(i64::from_be_bytes)
    }

    #[inline(always)]
    pub(crate) fn varint(&mut self, field: &'static str) -> Result<i32, FormatError> {
        let mut value = 0u32;
        for group in 0..5 {
            let [byte] = self.array(field)?;
            value |= u32::from(byte & 0x7f) << (7 * group);
            if byte < 0x80 {
                return Ok(value.cast_signed());
            }
        }
        Err(FormatError::Varint(field))
    }

    /// Reads a length or count, and checks it against the remaining bytes. `None` means null. Outside flexible
    /// versions, a string's length has two bytes, and any other has four.
    #[inline(always)]
    pub(crate) fn length(
        &mut self,
        is_string: bool,
        field: &'static str,
    ) -> Result<Option<usize>, FormatError> {
        let length = match (self.is_flexible, is_string) {
            (true, _) => self.varint(field)?.wrapping_sub(1),
            (false, true) => i32::from(i16::from_be_bytes(self.array(field)?)),
            (false, false) => self.i32(field)?,
        };
        let left = self.rest.len();
        match usize::try_from(length) {
            // Any negative length means null.
            Err(_) => Ok(None),
            Ok(count) if count <= left && (!is_string || count <= STRING_BYTES_MAX) => Ok(Some(count)),
            Ok(_) => Err(FormatError::Length { field, length, left }),
        }
    }

    /// Reads the length of a string. `None` means null.
    #[inline(always)]
    fn string_length(&mut self, field: &'static str) -> Result<Option<usize>, FormatError> {
        let is_string = true;
        self.length(is_string, field)
    }

    /// Reads the length of an array, or of a bytes field, that must not be null.
    #[inline(always)]
    pub(super) fn array_length(&mut self, field: &'static str) -> Result<usize, FormatError> {
        let is_string = false;
        self.length(is_string, field)?.ok_or(FormatError::Null(field))
    }

    /// Reads a bytes field that must not be null.
    #[inline(always)]
    pub(super) fn bytes(&mut self, field: &'static str) -> Result<&'a [u8], FormatError> {
        let length = self.array_length(field)?;
        self.take(length, field)
    }

    /// Reads a string that must not be null, without decoding its UTF-8.
    #[inline(always)]
    pub(super) fn raw_string(&mut self, field: &'static str) -> Result<&'a [u8], FormatError> {
        let length = self.string_length(field)?.ok_or(FormatError::Null(field))?;
        self.take(length, field)
    }

    pub(crate) fn nullable_text(&mut self, field: &'static str) -> Result<Option<String>, FormatError> {
        let Some(length) = self.string_length(field)? else { return Ok(None) };
        Ok(Some(decode_utf8(self.take(length, field)?).into_owned()))
    }

    pub(crate) fn text(&mut self, field: &'static str) -> Result<String, FormatError> {
        self.nullable_text(field)?.ok_or(FormatError::Null(field))
    }

    /// Reads the tagged fields of a flexible version. `read_known` is called with each tag. It either reads the field
    /// and returns true, or returns false to have the field skipped. As in Kafka, the stated size of a known field is
    /// ignored.
    #[inline(always)]
    pub(crate) fn tagged_fields(
        &mut self,
        mut read_known: impl FnMut(u32, &mut Self) -> Result<bool, FormatError>,
    ) -> Result<(), FormatError> {
        if !self.is_flexible {
            return Ok(());
        }
        for _ in 0..self.varint("the number of tagged fields")? {
            let tag = self.varint("a tag")?.cast_unsigned();
            let length = self.varint("the size of a tagged field")?;
            let was_read = read_known(tag, self)?;
            if !was_read {
                let field = "a tagged field";
                let left = self.rest.len();
                let size =
                    usize::try_from(length).map_err(|_| FormatError::Length { field, length, left })?;
                self.take(size, field)?;
            }
        }
        Ok(())
    }

    #[inline(always)]
    pub(super) fn skip_tagged_fields(&mut self) -> Result<(), FormatError> {
        self.tagged_fields(|_, _| Ok(false))
    }
}

/// Calls `write` to append to `out`, and restores `out` if it fails.
pub(super) fn atomically(
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), FormatError>,
) -> Result<(), FormatError> {
    let before = out.len();
    write(out).inspect_err(|_| out.truncate(before))
}

/// Appends a string with a two-byte length, for a version that is not flexible.
pub(super) fn write_string(text: &[u8], field: &'static str, out: &mut Vec<u8>) -> Result<(), FormatError> {
    out.extend(checked_string_length(text, field)?.to_be_bytes());
    out.extend_from_slice(text);
    Ok(())
}

/// Appends a string with a varint length, for a flexible version.
pub(super) fn write_flexible_string(
    text: &[u8],
    field: &'static str,
    out: &mut Vec<u8>,
) -> Result<(), FormatError> {
    let length = checked_string_length(text, field)?;
    write_unsigned_varint(u32::from(length.unsigned_abs()) + 1, out);
    out.extend_from_slice(text);
    Ok(())
}

#[inline(always)]
fn checked_string_length(text: &[u8], field: &'static str) -> Result<i16, FormatError> {
    let too_long = FormatError::TooLong { field, length: text.len(), most: STRING_BYTES_MAX };
    i16::try_from(text.len()).map_err(|_| too_long)
}
