//! Groups transactional ids by the pattern of their names, to find the application that owns them.

use hashbrown::HashMap;
use redrive::internals::ColdSort;
use serde::Serialize;

use crate::load_model::Work;

/// The number of patterns per partition. Further ids go to the group [`OTHER`].
const GROUPS_MAX: usize = 4096;
/// The bytes of an id that determine its pattern.
const ID_BYTES_MAX: usize = 256;
const OTHER: &[u8] = b"(other patterns)";

/// The live ids that share a pattern.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Group {
    pub(super) pattern: String,
    pub(super) example: String,
    /// Whether a record of the example lists a topic.
    #[serde(skip)]
    pub(super) example_has_topics: bool,
    pub(super) ids: u64,
    /// All records of these ids.
    pub(super) records: u64,
    pub(super) live_bytes: u64,
    /// The latest records of the ids without an open transaction.
    #[serde(skip)]
    pub(super) idle: Work,
}

impl Group {
    /// Takes an id with a record that lists a topic as the example, unless there already is one.
    pub(super) fn offer_example(&mut self, id: &[u8]) {
        if !self.example_has_topics && id.len() <= ID_BYTES_MAX {
            self.example = String::from_utf8_lossy(id).into_owned();
            self.example_has_topics = true;
        }
    }
}

/// The groups of one partition.
#[derive(Debug, Default)]
pub(super) struct Groups {
    pub(super) all: Vec<Group>,
    indexes: HashMap<Box<[u8]>, u16>,
    pattern: Vec<u8>,
}

impl Groups {
    /// Returns the index of an id's group, which is created if needed.
    pub(super) fn index(&mut self, id: &[u8]) -> u16 {
        write_pattern(id, &mut self.pattern);
        let fallback = if self.all.len() < GROUPS_MAX { &self.pattern[..] } else { OTHER };
        if let Some(index) = self.indexes.get(&self.pattern[..]).or_else(|| self.indexes.get(fallback)) {
            return *index;
        }
        let [pattern, example] = [fallback, &id[..id.len().min(ID_BYTES_MAX)]]
            .map(|text| String::from_utf8_lossy(text).into_owned());
        let index = self.all.len() as u16;
        self.indexes.insert(fallback.into(), index);
        self.all.push(Group { pattern, example, ..Group::default() });
        index
    }
}

/// Merges the groups of several partitions, and sorts them by descending number of ids.
pub(super) fn merge<'a>(groups: impl Iterator<Item = &'a Group>) -> Vec<Group> {
    let mut merged = HashMap::<&str, Group>::new();
    for group in groups {
        let add = |sum: &mut Group| {
            sum.ids += group.ids;
            sum.records += group.records;
            sum.live_bytes += group.live_bytes;
            sum.idle += group.idle;
            if group.example_has_topics {
                sum.offer_example(group.example.as_bytes());
            }
        };
        merged.entry(&group.pattern).and_modify(add).or_insert_with(|| group.clone());
    }
    let mut merged: Vec<_> = merged.into_values().collect();
    merged.cold_sort_by(|a, b| b.ids.cmp(&a.ids).then_with(|| a.pattern.cmp(&b.pattern)));
    merged
}

const WORD: u8 = 1;
const DIGIT: u8 = 2;
const NOT_HEX: u8 = 4;
const VOWEL: u8 = 8;

/// The flags of each byte. A separator has none.
static CLASSES: [u8; 256] = {
    let (mut classes, mut byte) = ([0; 256], 0);
    while byte < 256 {
        classes[byte] = match (byte as u8).to_ascii_lowercase() {
            b'0'..=b'9' => WORD | DIGIT,
            b'a' | b'e' => WORD | VOWEL,
            b'b'..=b'd' | b'f' => WORD,
            b'i' | b'o' | b'u' | b'y' | 128.. => WORD | NOT_HEX | VOWEL,
            other if other.is_ascii_lowercase() => WORD | NOT_HEX,
            _ => 0,
        };
        byte += 1;
    }
    classes
};

/// Replaces each run of numbers, UUIDs and random suffixes with `*`.
fn write_pattern(id: &[u8], pattern: &mut Vec<u8>) {
    pattern.clear();
    let (mut rest, mut in_run) = (&id[..id.len().min(ID_BYTES_MAX)], false);
    while !rest.is_empty() {
        let class = |byte: &u8| CLASSES[usize::from(*byte)];
        let start = rest.iter().take_while(|byte| class(byte) == 0).count();
        let classes = rest[start..].iter().map(class).take_while(|class| *class != 0);
        let (end, flags) = classes.fold((start, 0), |(end, flags), class| (end + 1, flags | class));
        let kept = fixed_len(&rest[start..end], flags, in_run);
        let is_variable = start + kept < end;
        if !(in_run && is_variable && kept == 0) {
            pattern.extend_from_slice(&rest[..start + kept]);
            pattern.extend(is_variable.then_some(b'*'));
        }
        (rest, in_run) = (&rest[end..], is_variable);
    }
    if id.len() > ID_BYTES_MAX && !in_run {
        pattern.push(b'*');
    }
}

/// Returns the length of the prefix of a word that is probably the same in all ids of an application.
fn fixed_len(word: &[u8], flags: u8, follows_variable: bool) -> usize {
    let (has, len) = (|flag: u8| flags & flag != 0, word.len());
    if !has(NOT_HEX) && (has(DIGIT) || len >= 8 || follows_variable && len >= 4) {
        return 0;
    }
    // The random suffix of a Kubernetes pod has no vowels.
    if follows_variable && len >= 5 && !has(VOWEL) {
        return 0;
    }
    // Short words such as "s3" and "v2" are names.
    if !has(DIGIT) || len <= 2 {
        return len;
    }
    let letters = word.iter().take_while(|byte| !byte.is_ascii_digit()).count();
    match word[letters..].iter().all(u8::is_ascii_digit) {
        true => letters,
        false if len <= 4 => len,
        false => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_parts_become_wildcards() {
        let mut pattern = Vec::new();
        for (id, expected) in [
            ("kafka-sink-12-90817", "kafka-sink-*"),
            ("scoring-abcdefab-1f2e-beef-9a0b-0123456789ab-3", "scoring-*"),
            ("us-east-1-orders-0_17", "us-east-*-orders-*"),
            ("billing-7d9f8b6c5-xkqpz", "billing-*"),
            ("k8s.s3.producer42", "k8s.s3.producer*"),
            ("feed:Zk3uQp9x:", "feed:*:"),
            ("注文-7", "注文-*"),
            ("", ""),
        ] {
            write_pattern(id.as_bytes(), &mut pattern);
            assert_eq!(String::from_utf8_lossy(&pattern), expected);
        }
    }

    #[test]
    fn the_number_of_groups_is_bounded() {
        let mut groups = Groups::default();
        for number in 0..5000 {
            groups.index(&number.to_string().bytes().map(|digit| digit - b'0' + b'm').collect::<Vec<_>>());
        }
        assert_eq!((groups.all.len(), groups.index(b"m")), (GROUPS_MAX + 1, 0));
        assert_eq!(groups.all[GROUPS_MAX].pattern.as_bytes(), OTHER);
    }
}
