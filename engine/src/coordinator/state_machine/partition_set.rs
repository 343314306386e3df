//! The partitions of a transaction, stored compactly because a coordinator may hold millions of transactions.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// A set of topic partitions in one allocation that clones share. The empty set does not allocate.
///
/// | each topic, ascending | bytes |
/// |---|---|
/// | length of the name, u32 | 4 |
/// | name | n |
/// | number of partitions, u32, not 0 | 4 |
/// | partition ids, i32, ascending | 4 each |
///
/// Integers are big-endian, and equal sets have equal bytes. Operations take linear time.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct PartitionSet(Option<Arc<[u8]>>);

impl PartitionSet {
    /// The empty set.
    pub const EMPTY: Self = Self(None);

    /// Returns whether the set is empty.
    pub const fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Iterates over topics and partition ids in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], i32)> {
        self.topics().flat_map(|(topic, ids)| ids.map(move |id| (topic, id)))
    }

    /// The partitions by topic, both ascending.
    pub fn topics(&self) -> impl Iterator<Item = (&[u8], impl ExactSizeIterator<Item = i32>)> {
        self.stored().map(|(topic, ids)| (topic, ids.iter().map(|id| i32::from_be_bytes(*id))))
    }

    /// Iterates over the topics, each with its partition ids as big-endian bytes, which a record can copy as they are.
    pub(super) fn stored(&self) -> impl Iterator<Item = (&[u8], &[[u8; 4]])> {
        let mut rest = self.0.as_deref().unwrap_or_default();
        std::iter::from_fn(move || {
            let topic = take_counted(&mut rest, size_of::<u8>())?;
            let (ids, _) = take_counted(&mut rest, size_of::<i32>())?.as_chunks();
            Some((topic, ids))
        })
    }

    /// Whether a partition is in the set.
    pub fn contains(&self, topic: &[u8], partition: i32) -> bool {
        self.iter().any(|other| other == (topic, partition))
    }

    /// Returns whether `other` is a subset. Does not allocate if it is.
    pub fn includes(&self, other: &Self) -> bool {
        self == other || other.without(self).is_empty()
    }

    /// Returns the union.
    #[must_use]
    pub fn with(&self, other: &Self) -> Self {
        if self.is_empty() { other.clone() } else { self.merged(other, |_, _| true) }
    }

    /// The partitions that are not in `other`.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        if self == other {
            return Self::EMPTY;
        }
        self.merged(other, |is_in_self, is_in_other| is_in_self && !is_in_other)
    }

    /// Merges both sets. For each partition, `keep` receives whether it is in `self` and whether it is in `other`, and
    /// returns whether it belongs in the result.
    fn merged(&self, other: &Self, keep: impl Fn(bool, bool) -> bool) -> Self {
        let mut builder = PartitionSetBuilder::default();
        let mut own = self.iter().peekable();
        let mut others = other.iter().peekable();
        loop {
            let order = match (own.peek(), others.peek()) {
                (Some(own), Some(other)) => own.cmp(other),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => return builder.finish(),
            };
            // Take the smaller partition. If both sets have it, take it from both.
            let from_self = if order.is_le() { own.next() } else { None };
            let from_other = if order.is_ge() { others.next() } else { None };
            if let Some((topic, id)) = from_self.or(from_other)
                && keep(from_self.is_some(), from_other.is_some())
            {
                builder.push(topic, id);
            }
        }
    }
}

impl<T: AsRef<[u8]>> FromIterator<(T, i32)> for PartitionSet {
    /// Accepts any order and duplicates.
    fn from_iter<I: IntoIterator<Item = (T, i32)>>(partitions: I) -> Self {
        let mut partitions: Vec<(T, i32)> = partitions.into_iter().collect();
        partitions.sort_unstable_by(|a, b| topic_and_id(a).cmp(&topic_and_id(b)));
        partitions.dedup_by(|a, b| topic_and_id(a) == topic_and_id(b));
        let mut builder = PartitionSetBuilder::default();
        for (topic, id) in &partitions {
            builder.push(topic.as_ref(), *id);
        }
        builder.finish()
    }
}

impl fmt::Debug for PartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let partitions = self.iter().map(|(topic, id)| format!("{}-{id}", String::from_utf8_lossy(topic)));
        f.debug_set().entries(partitions).finish()
    }
}

/// A partition in a form that can be compared.
fn topic_and_id<T: AsRef<[u8]>>((topic, id): &(T, i32)) -> (&[u8], i32) {
    (topic.as_ref(), *id)
}

/// Consumes a count and that many elements of `size` bytes.
fn take_counted<'a>(rest: &mut &'a [u8], size: usize) -> Option<&'a [u8]> {
    let (count, after) = rest.split_first_chunk()?;
    let (elements, after) = after.split_at_checked(u32::from_be_bytes(*count) as usize * size)?;
    *rest = after;
    Some(elements)
}

/// Encodes sorted partitions.
#[derive(Default)]
struct PartitionSetBuilder {
    bytes: Vec<u8>,
    /// The range of the last topic's name. Its partition count follows.
    topic: Range<usize>,
    /// The number of partitions of the last topic so far.
    count: u32,
}

impl PartitionSetBuilder {
    fn push(&mut self, topic: &[u8], id: i32) {
        let is_new_topic = self.count == 0 || self.bytes[self.topic.clone()] != *topic;
        if is_new_topic {
            // Enough for the common single-partition transaction.
            self.bytes.reserve(3 * size_of::<u32>() + topic.len());
            self.bytes.extend_from_slice(&(topic.len() as u32).to_be_bytes());
            self.topic = self.bytes.len()..self.bytes.len() + topic.len();
            self.bytes.extend_from_slice(topic);
            self.bytes.extend_from_slice(&[0; size_of::<u32>()]);
            self.count = 0;
        }

        self.count += 1;
        let count_field = self.topic.end..self.topic.end + size_of::<u32>();
        self.bytes[count_field].copy_from_slice(&self.count.to_be_bytes());
        self.bytes.extend_from_slice(&id.to_be_bytes());
    }

    fn finish(self) -> PartitionSet {
        PartitionSet((!self.bytes.is_empty()).then(|| self.bytes.into()))
    }
}
