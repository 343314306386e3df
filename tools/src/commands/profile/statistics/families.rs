//! Finds an application that takes a new `group.id` at each start, before its groups are old enough to be abandoned.
//!
//! Such ids have a fixed prefix, the *stem*, and a random rest. The groups with one stem are a *family*.
//!
//! A single id does not show where its stem ends, because random letters look like a name, and base64 contains
//! separators. The stem is therefore first guessed too long. If it then has too few groups, its last word is dropped,
//! and its groups count towards that shorter stem.

use std::collections::BTreeMap;
use std::iter;

use redrive::internals::ColdSort;

use super::pattern::{ID_BYTES_MAX, write_pattern};
use crate::load_model::Work;

/// The maximum number of stems in a partition. Beyond it, a new id is counted under a shorter stem that already exists.
const STEMS_MAX: usize = 4096;

/// Idle groups whose ids have the same stem.
#[derive(Clone, Debug, Default)]
pub(crate) struct Family {
    pub(crate) example: String,
    pub(crate) work: Work,
}

/// Families by their stems.
#[derive(Debug, Default)]
pub(crate) struct Families(BTreeMap<String, Family>);

impl Families {
    /// Adds a group. `work` counts the group itself and its live records.
    pub(crate) fn add(&mut self, id: &str, work: Work) {
        // Only the start of a very long id is used.
        let id = &id[..id.char_indices().nth(ID_BYTES_MAX).map_or(id.len(), |(at, _)| at)];
        let fits = |stem: &&str| self.0.len() < STEMS_MAX || self.0.contains_key(*stem);
        let stem = with_shorter(stem_of(id)).find(fits).unwrap_or_default();
        self.merge(stem, id, work);
    }

    /// The families of all partitions that have at least `groups_min` groups.
    pub(crate) fn large<'a>(partitions: impl Iterator<Item = &'a Self>, groups_min: u64) -> Self {
        let mut all = Self::default();
        for (stem, family) in partitions.flat_map(|families| &families.0) {
            all.merge(stem, &family.example, family.work);
        }

        let mut large = Self::default();
        // The stems are taken in descending order, and a stem sorts after its prefixes. All longer stems have therefore
        // been merged into a stem by the time it is taken.
        while let Some((stem, family)) = all.0.pop_last() {
            if family.work.groups >= groups_min {
                large.0.insert(stem, family);
            } else if let Some(shorter) = without_last_word(&stem) {
                all.merge(shorter, &family.example, family.work);
            }
        }
        large
    }

    /// Sums the work of this partition's groups that belong to one of the `large` families. A group belongs to a family
    /// if its stem, with any number of last words dropped, is the family's stem.
    pub(crate) fn work_in(&self, large: &Self) -> Work {
        let members =
            self.0.iter().filter(|(stem, _)| with_shorter(stem).any(|stem| large.0.contains_key(stem)));
        members.map(|(_, family)| family.work).sum()
    }

    /// The stems and families, by descending number of groups.
    pub(crate) fn ranked(&self) -> Vec<(&String, &Family)> {
        let mut ranked: Vec<_> = self.0.iter().collect();
        ranked.cold_sort_by(|(_, a), (_, b)| b.work.groups.cmp(&a.work.groups));
        ranked
    }

    fn merge(&mut self, stem: &str, example: &str, work: Work) {
        let family = self.0.entry(stem.to_owned()).or_default();
        // The lowest id is the example, so that the report does not depend on the order of a hash table.
        if family.example.is_empty() || example < family.example.as_str() {
            example.clone_into(&mut family.example);
        }
        family.work += work;
    }
}

/// The text before an id's first number or UUID, or else before its last word.
fn stem_of(id: &str) -> &str {
    // A variable is a part of the id that `write_pattern` would replace with `*`. The pattern itself is not needed.
    let mut first_variable = None;
    write_pattern(id.as_bytes(), &mut Vec::new(), |variable| {
        _ = first_variable.get_or_insert(variable.range.start)
    });
    first_variable.and_then(|at| id.get(..at)).or_else(|| without_last_word(id)).unwrap_or_default()
}

/// A stem, followed by those with fewer words.
fn with_shorter(stem: &str) -> impl Iterator<Item = &str> {
    iter::successors(Some(stem), |stem| without_last_word(stem))
}

/// Gives `web-` for `web-shop` and `web-shop-`, and `None` for `web-`.
fn without_last_word(text: &str) -> Option<&str> {
    let (_, before_last) = text.as_bytes().split_last()?;
    let separator = before_last.iter().rposition(|byte| byte.is_ascii() && !byte.is_ascii_alphanumeric())?;
    Some(&text[..=separator])
}
