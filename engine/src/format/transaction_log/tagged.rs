//! Reads the tagged fields of a version 1 value (KIP-482). A tagged field is optional, and has a number and a size, so
//! a reader can skip and preserve the fields that it does not know.

use super::reader::ValueReader;
use super::schema::ValueError;
use crate::sys::cold::ColdSort;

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
    pub(super) reader: ValueReader<'a>,
    /// The number of fields that are not read yet, including known ones.
    pub(super) left: u32,
    /// The size of each known field, indexed by its tag. The iterator skips those fields.
    pub(super) known_sizes: &'static [u8],
}

impl<'a> TaggedFields<'a> {
    /// The section of a value or topic that has no unknown field.
    pub(super) const NONE: Self = Self { reader: ValueReader::new(&[]), left: 0, known_sizes: &[] };

    /// Copies the fields in canonical order: ascending by tag, keeping the last of any duplicates.
    #[inline]
    pub(super) fn to_owned_fields(self) -> Vec<TaggedField> {
        if self.left == 0 { Vec::new() } else { self.copy_and_sort() }
    }

    #[inline(never)]
    fn copy_and_sort(self) -> Vec<TaggedField> {
        let mut fields: Vec<_> =
            self.map(|field| TaggedField { tag: field.tag, data: field.data.to_vec() }).collect();
        // A stable sort leaves repeated tags in stored order, so the last one is the one to keep.
        fields.cold_sort_by_key(|field| field.tag);
        // `dedup_by` keeps the earlier of two duplicates, so move the later field into the earlier one's place.
        fields.dedup_by(|later, earlier| {
            let is_duplicate = later.tag == earlier.tag;
            if is_duplicate {
                std::mem::swap(later, earlier);
            }
            is_duplicate
        });
        fields
    }
}

impl<'a> Iterator for TaggedFields<'a> {
    type Item = TaggedFieldView<'a>;

    fn next(&mut self) -> Option<TaggedFieldView<'a>> {
        while self.left > 0 {
            self.left -= 1;
            let field = read_field(&mut self.reader, self.known_sizes).ok()?;
            if field.tag as usize >= self.known_sizes.len() {
                return Some(field);
            }
        }
        None
    }
}

#[inline(always)]
fn read_field<'a>(
    reader: &mut ValueReader<'a>,
    known_sizes: &[u8],
) -> Result<TaggedFieldView<'a>, ValueError> {
    let tag = reader.unsigned_varint("tag of a tagged field")?;
    let declared = reader.unsigned_varint("size of a tagged field")?;
    // Like Kafka, take the size of a known field from its type, and ignore the declared size.
    let size = known_sizes.get(tag as usize).map_or(declared, |size| u32::from(*size));
    let data = reader.take(size as usize, "tagged field")?;
    Ok(TaggedFieldView { tag, data })
}

/// Reads a tagged-field section, calling `on_known` with each field whose tag is an index of `known_sizes`.
/// Returns the unknown fields and whether any tag is repeated.
#[inline]
pub(super) fn read_tagged_fields<'a>(
    reader: &mut ValueReader<'a>,
    known_sizes: &'static [u8],
    mut on_known: impl FnMut(TaggedFieldView<'a>) -> Result<(), ValueError>,
) -> Result<(TaggedFields<'a>, bool), ValueError> {
    let count = reader.unsigned_varint("number of tagged fields")?;
    let section = TaggedFields { reader: *reader, left: count, known_sizes };
    let mut has_unknown = false;
    let mut is_ascending = true;
    // `None` is less than any tag.
    let mut previous_tag = None;
    for _ in 0..count {
        let field = read_field(reader, known_sizes)?;
        is_ascending &= previous_tag < Some(field.tag);
        previous_tag = Some(field.tag);
        if (field.tag as usize) < known_sizes.len() {
            on_known(field)?;
        } else {
            has_unknown = true;
        }
    }

    let repeats_tag = !is_ascending && has_repeated_tag(section);
    let unknown = if has_unknown { section } else { TaggedFields::NONE };
    Ok((unknown, repeats_tag))
}

/// Whether any tag occurs twice. It runs only for values with unsorted tags, which Kafka never writes, so it may
/// allocate. Sorting avoids quadratic time on a value with very many tags.
#[cold]
fn has_repeated_tag(mut section: TaggedFields<'_>) -> bool {
    let fields = (0..section.left).map_while(|_| read_field(&mut section.reader, section.known_sizes).ok());
    let mut tags: Vec<u32> = fields.map(|field| field.tag).collect();
    tags.cold_sort();
    tags.windows(2).any(|pair| pair[0] == pair[1])
}
