//! A cache that finds the group of an id without splitting it into words.
//!
//! An application's ids usually differ only in their digits. A template has the bytes that each position of such an id may
//! have, and the compiler turns its comparison into a few vector instructions.

use super::pattern::{ID_BYTES_MAX, Variable, write_pattern};

/// The bytes that are compared at once.
const LANES: usize = 16;
/// The templates for each length of id.
const WAYS: usize = 6;
/// Once they are all used, one is replaced after this many misses. Ids with random letters match no template, and must not
/// pay for a new one each.
const MISSES_PER_REPLACEMENT: usize = 32;

/// The templates of one partition.
#[derive(Debug, Default)]
pub(super) struct Templates {
    by_len: Vec<Vec<Template>>,
    misses: usize,
}

/// Ids of one length that have the same pattern.
#[derive(Debug)]
struct Template {
    /// One for every [`LANES`] bytes but the last.
    parts: Vec<Part>,
    /// For [`last_part`].
    last: Part,
    group: u16,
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
    pub(super) fn find(&self, id: &[u8]) -> Option<u16> {
        let templates = self.by_len.get(id.len())?;
        let last = last_part(id);
        for template in templates {
            let mut excess = template.last.excess(&last, [0; LANES]);
            for (part, bytes) in template.parts.iter().zip(id.as_chunks().0) {
                excess = part.excess(bytes, excess);
            }
            if excess == [0; LANES] {
                return Some(template.group);
            }
        }
        None
    }

    /// Offers an id that matches no template, with its group.
    pub(super) fn learn(&mut self, id: &[u8], group: u16) {
        if id.len() > ID_BYTES_MAX {
            return;
        }
        if self.by_len.len() <= id.len() {
            self.by_len.resize_with(id.len() + 1, Vec::new);
        }
        let templates = &mut self.by_len[id.len()];
        self.misses += 1;
        if templates.len() < WAYS {
            templates.push(Template::new(id, group));
        } else if self.misses.is_multiple_of(MISSES_PER_REPLACEMENT) {
            templates[self.misses / MISSES_PER_REPLACEMENT % WAYS] = Template::new(id, group);
        }
    }
}

impl Template {
    fn new(id: &[u8], group: u16) -> Self {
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
            parts: (LANES..id.len()).step_by(LANES).map(ending_at).collect(),
            last: ending_at(id.len()),
            group,
        }
    }
}

impl Part {
    /// Makes the positions of `excess` nonzero at which `bytes` has a byte that is not allowed.
    #[inline(always)]
    fn excess(&self, bytes: &[u8; LANES], mut excess: [u8; LANES]) -> [u8; LANES] {
        for at in 0..LANES {
            let above_range = bytes[at].wrapping_sub(self.lowest[at]).saturating_sub(self.span[at]);
            // This bit turns a capital letter into a small one.
            let above_letters = (bytes[at] | 0x20).wrapping_sub(b'a').saturating_sub(b'f' - b'a');
            excess[at] |= above_range.min(above_letters | self.no_letters[at]);
        }
        excess
    }
}

/// The last [`LANES`] bytes, or all of fewer with zeros after them.
#[inline(always)]
fn last_part(bytes: &[u8]) -> [u8; LANES] {
    bytes.last_chunk().copied().unwrap_or_else(|| {
        let mut padded = [0; LANES];
        padded[..bytes.len()].copy_from_slice(bytes);
        padded
    })
}
