//! Tagged fields of the flexible value version (KIP-482).

use super::reader::Reader;
use super::schema::ValueError;
use crate::cold::ColdSort;

/// A tagged field, borrowed from its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaggedFieldView<'a> {
    /// The field's number.
    pub tag: u32,
    /// The encoded value.
    pub data: &'a [u8],
}

/// An owned tagged field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TaggedField {
    /// The field's number.
    pub tag: u32,
    /// The encoded value.
    pub data: Vec<u8>,
}

/// Iterator over unknown tagged fields, in stored order. It yields every occurrence of a repeated tag; the
/// last one takes effect. The bytes were validated during parsing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaggedFields<'a> {
    reader: Reader<'a>,
    left: u32,
    unknown_from: u32,
}

impl<'a> TaggedFields<'a> {
    /// The empty section, for versions without tagged fields.
    pub(super) const NONE: Self = Self { reader: Reader::new(&[]), left: 0, unknown_from: 0 };

    /// Copies the fields in canonical order: ascending by tag, keeping the last of any duplicates.
    pub(super) fn to_owned_fields(self) -> Vec<TaggedField> {
        let mut fields: Vec<_> =
            self.map(|field| TaggedField { tag: field.tag, data: field.data.to_vec() }).collect();
        // A stable sort leaves repeated tags in stored order, so the last one is the one to keep.
        fields.cold_sort_by_key(|field| field.tag);
        fields.dedup_by(|later, earlier| {
            let same = later.tag == earlier.tag;
            if same {
                std::mem::swap(later, earlier);
            }
            same
        });
        fields
    }
}

impl<'a> Iterator for TaggedFields<'a> {
    type Item = TaggedFieldView<'a>;

    fn next(&mut self) -> Option<TaggedFieldView<'a>> {
        while self.left > 0 {
            self.left -= 1;
            let field = read_field(&mut self.reader).ok()?;
            if field.tag >= self.unknown_from {
                return Some(field);
            }
        }
        None
    }
}

#[inline(always)]
fn read_field<'a>(reader: &mut Reader<'a>) -> Result<TaggedFieldView<'a>, ValueError> {
    let tag = reader.unsigned_varint("tag of a tagged field")?;
    let size = reader.unsigned_varint("size of a tagged field")?;
    let data = reader.take(size as usize, "tagged field")?;
    Ok(TaggedFieldView { tag, data })
}

/// Reads a tagged-field section, calling `known` with each field below `unknown_from` and its end position.
/// Returns the unknown fields and whether any tag is repeated.
#[inline]
pub(super) fn read_tagged_fields<'a>(
    reader: &mut Reader<'a>,
    unknown_from: u32,
    mut known: impl FnMut(TaggedFieldView<'a>, usize) -> Result<(), ValueError>,
) -> Result<(TaggedFields<'a>, bool), ValueError> {
    let count = reader.unsigned_varint("number of tagged fields")?;
    let section = TaggedFields { reader: *reader, left: count, unknown_from };
    let mut ascending = true;
    let mut previous = None;
    for _ in 0..count {
        let field = read_field(reader)?;
        ascending &= previous < Some(field.tag);
        previous = Some(field.tag);
        if field.tag < unknown_from {
            known(field, reader.position())?;
        }
    }
    Ok((section, !ascending && has_repeated_tag(section)))
}

/// Runs only for values with unsorted tags, which Kafka never writes, so it may allocate. Sorting avoids
/// quadratic time on a value with very many tags.
#[cold]
fn has_repeated_tag(section: TaggedFields<'_>) -> bool {
    let mut tags: Vec<u32> = TaggedFields { unknown_from: 0, ..section }.map(|field| field.tag).collect();
    tags.cold_sort();
    tags.windows(2).any(|pair| pair[0] == pair[1])
}
