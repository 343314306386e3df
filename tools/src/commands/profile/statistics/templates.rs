//! A cache that finds the group of an id without splitting the id into words. A group is the set of ids that have one
//! name pattern, such as `kafka-sink-*`.
//!
//! An application's ids usually differ only in their digits. A template describes such ids by the bytes that are
//! allowed at each position. The compiler turns the comparison of an id with a template into a few vector instructions.
//!
//! Templates are looked up by a hash that ignores hexadecimal digits. While many ids in a row match the same template,
//! that template is tried first, without hashing.

use std::hint::{black_box, select_unpredictable};

use hashbrown::HashTable;

use super::pattern::{ID_BYTES_MAX, Variable, write_pattern};

/// The bytes that are compared at once.
const LANES: usize = 16;
/// The maximum number of templates with one hash.
const WAYS: usize = 6;
/// The maximum number of templates in all.
const TEMPLATES_MAX: usize = 8192;
/// The cache is cleared once it has turned away this many ids for each template that it holds. The limit is high
/// because ids with random letters never match, and building a new template for each of them would only cost time.
const MISSES_PER_TEMPLATE: usize = 32;
/// The last template is tried before hashing once it has matched this many times in a row. Among mixed ids, trying it
/// first would only mispredict a branch.
const REPEATS_MIN: usize = 8;

/// The templates of one partition.
#[derive(Debug, Default)]
pub(crate) struct Templates {
    all: Vec<Template>,
    by_hash: HashTable<Bucket>,
    /// The index in `all` of the template that matched last.
    latest: usize,
    /// How many more times in a row that template has matched.
    repeats: usize,
    /// The number of ids that got no template, because the cache or their bucket was full.
    misses: usize,
}

/// The templates with one hash. The first `len` of the `numbers` are their indexes in `Templates::all`.
#[derive(Debug)]
struct Bucket {
    hash: u64,
    numbers: [u16; WAYS],
    len: u16,
}

/// Ids of one length that have the same pattern.
#[derive(Debug)]
#[repr(align(64))]
struct Template {
    /// The allowed bytes for the two [`Ends`] of an id.
    first: Part,
    last: Part,
    /// One part for every [`LANES`] bytes between the ends.
    middle: Box<[Part]>,
    len: u16,
    group: u16,
}

/// The first and the last [`LANES`] bytes of an id.
struct Ends {
    first: [u8; LANES],
    last: [u8; LANES],
}

/// For each position, the range of the allowed bytes.
#[derive(Debug)]
struct Part {
    lowest: [u8; LANES],
    /// The highest minus the lowest.
    span: [u8; LANES],
    /// 0 if the letters A to F are also allowed, in either case, and otherwise 0xff.
    no_letters: [u8; LANES],
}

impl Templates {
    /// The group of an id, if it matches a template.
    #[inline(always)]
    pub(crate) fn find(&mut self, id: &[u8]) -> Option<u16> {
        let ends = Ends::of(id);
        if self.repeats >= REPEATS_MIN && self.all[self.latest].matches(id, &ends) {
            return Some(self.all[self.latest].group);
        }

        let hash = ends.hash(id.len());
        let bucket = self.by_hash.find(hash, |bucket| bucket.hash == hash)?;
        for number in bucket.numbers[..bucket.len.into()].iter().copied().map(usize::from) {
            if self.all[number].matches(id, &ends) {
                self.repeats = select_unpredictable(number == self.latest, self.repeats + 1, 0);
                self.latest = number;
                return Some(self.all[number].group);
            }
        }
        None
    }

    /// Offers an id that matches no template, with its group.
    pub(crate) fn learn(&mut self, id: &[u8], group: u16) {
        if id.len() > ID_BYTES_MAX {
            return;
        }

        if self.all.len() < TEMPLATES_MAX {
            let hash = Ends::of(id).hash(id.len());
            let entry = self.by_hash.entry(hash, |bucket| bucket.hash == hash, |bucket| bucket.hash);
            let bucket = entry.or_insert(Bucket { hash, numbers: [0; WAYS], len: 0 }).into_mut();
            if let Some(number) = bucket.numbers.get_mut(usize::from(bucket.len)) {
                *number = self.all.len() as u16;
                bucket.len += 1;
                self.all.push(Template::new(id, group));
                return;
            }
        }

        self.misses += 1;
        if self.misses > MISSES_PER_TEMPLATE * self.all.len() {
            *self = Self::default();
        }
    }
}

impl Ends {
    #[inline(always)]
    fn of(id: &[u8]) -> Self {
        let last = last_part(id);
        Self { first: id.first_chunk().copied().unwrap_or(last), last }
    }

    /// A hash that is equal for all ids that match one template.
    #[inline(always)]
    fn hash(&self, len: usize) -> u64 {
        const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;
        // The two ends are added byte by byte, without the digits in which the ids of a template may differ.
        let mut fixed = [0; LANES];
        for (at, byte) in fixed.iter_mut().enumerate() {
            *byte = unless_hex(self.first[at]).wrapping_add(unless_hex(self.last[at]));
        }
        // Without `black_box`, the compiler assembles the words byte by byte.
        let fixed = u128::from_be_bytes(black_box(fixed));
        // Multiplying the two halves and folding the product mixes the bits, and the length with them.
        let product = u128::from(fixed as u64 ^ SPREAD)
            * u128::from((fixed >> 64) as u64 ^ SPREAD.wrapping_mul(len as u64));
        (product ^ product >> 64) as u64
    }
}

/// 0 for a hexadecimal digit, and any other byte as it is.
#[inline(always)]
fn unless_hex(byte: u8) -> u8 {
    let is_hex = (byte.wrapping_sub(b'0') <= b'9' - b'0') | ((byte | 0x20).wrapping_sub(b'a') <= b'f' - b'a');
    if is_hex { 0 } else { byte }
}

impl Template {
    #[inline(always)]
    fn matches(&self, id: &[u8], ends: &Ends) -> bool {
        // `excess` gets a nonzero byte for each byte of the id that the template does not allow.
        let mut excess = self.first.excess(&ends.first, [0; LANES]);
        excess = self.last.excess(&ends.last, excess);
        for (part, bytes) in self.middle.iter().zip(id.get(LANES..).unwrap_or_default().as_chunks().0) {
            excess = part.excess(bytes, excess);
        }
        excess == [0; LANES] && usize::from(self.len) == id.len()
    }

    fn new(id: &[u8], group: u16) -> Self {
        // At first, each position allows only the id's own byte. The variable digits then get a wider range.
        let mut lowest = id.to_vec();
        let mut span = vec![0; id.len()];
        let mut no_letters = vec![0xff; id.len()];
        write_pattern(id, &mut Vec::new(), |Variable { range, is_any_hex }| {
            for at in range.filter(|at| is_any_hex || id[*at].is_ascii_digit()) {
                lowest[at] = b'0';
                span[at] = b'9' - b'0';
                no_letters[at] = if is_any_hex { 0 } else { 0xff };
            }
        });

        let ending_at = |end: usize| Part {
            lowest: last_part(&lowest[..end]),
            span: last_part(&span[..end]),
            no_letters: last_part(&no_letters[..end]),
        };
        Self {
            first: ending_at(id.len().min(LANES)),
            middle: (2 * LANES..id.len()).step_by(LANES).map(ending_at).collect(),
            last: ending_at(id.len()),
            len: id.len() as u16,
            group,
        }
    }
}

impl Part {
    /// Returns `excess` with a nonzero byte added at each position where `bytes` has a byte that is not allowed.
    #[inline(always)]
    fn excess(&self, bytes: &[u8; LANES], mut excess: [u8; LANES]) -> [u8; LANES] {
        for at in 0..LANES {
            let above_range = bytes[at].wrapping_sub(self.lowest[at]).saturating_sub(self.span[at]);
            // Setting the bit 0x20 turns a capital letter into a small one.
            let above_letters = (bytes[at] | 0x20).wrapping_sub(b'a').saturating_sub(b'f' - b'a');
            // Each distance is 0 for an allowed byte, so the minimum is 0 if the byte is allowed in either way.
            excess[at] |= above_range.min(above_letters | self.no_letters[at]);
        }
        excess
    }
}

/// The last [`LANES`] bytes. A shorter slice is padded with zeros at its end.
#[inline(always)]
fn last_part(bytes: &[u8]) -> [u8; LANES] {
    bytes.last_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; LANES];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    })
}
