//! The JSON form of a transactional id's state, which several commands print. Fields have Kafka's schema names in
//! camelCase.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use redrive::replay::TransactionEntry;
use redrive::transaction_log::{TaggedFields, TransactionView, ValueError, decode_utf8};
use serde::Serialize;

use crate::output::json::{base64, base64_unless_text};
use crate::output::markers::{Marker, MarkerJson};

/// The tag of `LastProducerEpoch`, a field that only Kafka versions newer than 4.4 write.
pub(crate) const TAG_LAST_PRODUCER_EPOCH: u32 = 4;

/// The latest state of a transactional id.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row<'a> {
    /// Partition of the transaction log.
    pub(crate) partition: i32,
    /// Offset of the record that the value comes from.
    pub(crate) offset: i64,
    /// Schema version of the value.
    pub(crate) value_version: i16,
    /// The id.
    #[serde(flatten)]
    pub(crate) id: Id<'a>,
    /// The value.
    #[serde(flatten)]
    pub(crate) fields: Fields<'a>,
    /// The marker status of each partition, if it was requested and the transaction is pending completion.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) markers: Option<Vec<MarkerJson<'a>>>,
}

/// A transactional id as text, with its stored bytes where they are not UTF-8.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Id<'a> {
    /// The id as Kafka decodes it, with U+FFFD for malformed bytes.
    pub(crate) transactional_id: Cow<'a, str>,
    /// The stored bytes in base64, if they are not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) transactional_id_base64: Option<String>,
}

impl<'a> Id<'a> {
    /// Decodes the id of a key.
    pub(crate) fn new(stored: &'a [u8]) -> Self {
        Self { transactional_id: decode_utf8(stored), transactional_id_base64: base64_unless_text(stored) }
    }
}

/// The fields of a value, with the names of [`ValueFields`](redrive::transaction_log::ValueFields).
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Fields<'a> {
    pub(crate) producer_id: i64,
    pub(crate) previous_producer_id: i64,
    pub(crate) next_producer_id: i64,
    pub(crate) producer_epoch: i16,
    pub(crate) next_producer_epoch: i16,
    pub(crate) transaction_timeout_ms: i32,
    pub(crate) transaction_status: &'static str,
    /// Sorted by the bytes of the topic name, without duplicates. Empty if the stored list is null.
    pub(crate) transaction_partitions: Vec<Topic<'a>>,
    pub(crate) transaction_last_update_timestamp_ms: i64,
    pub(crate) transaction_start_timestamp_ms: i64,
    pub(crate) client_transaction_version: i16,
    /// The tagged field [`TAG_LAST_PRODUCER_EPOCH`], which is also one of the unknown ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) last_producer_epoch: Option<i16>,
    /// Tagged fields of the value that the schema of Kafka 4.4 does not know.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) unknown_tagged_fields: Vec<Tagged>,
    /// How the value differs from what Kafka writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

/// The partitions of one topic.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Topic<'a> {
    /// The name as Kafka decodes it.
    pub(crate) topic: Cow<'a, str>,
    /// The stored bytes in base64, if they are not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) topic_base64: Option<String>,
    /// The partition numbers.
    pub(crate) partition_ids: BTreeSet<i32>,
}

/// A tagged field that the schema does not know.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Tagged {
    /// Its tag.
    pub(crate) tag: u32,
    /// Its bytes, base64.
    pub(crate) data: String,
}

impl<'a> Row<'a> {
    /// Decodes an entry.
    ///
    /// # Errors
    /// Never for an entry of a map, whose value was validated during the load.
    pub fn new(partition: i32, entry: &'a TransactionEntry) -> Result<Self, ValueError> {
        let view = entry.view()?;
        Ok(Self {
            partition,
            offset: entry.offset().0,
            value_version: view.fields().version.code(),
            id: Id::new(entry.stored_id()),
            fields: Fields::new(&view),
            markers: None,
        })
    }

    /// Adds the status of the transaction's markers.
    #[must_use]
    pub(crate) fn with_markers(mut self, markers: Option<&'a [Marker]>) -> Self {
        self.markers = markers.map(|markers| markers.iter().map(MarkerJson::from).collect());
        self
    }
}

impl<'a> Fields<'a> {
    /// The fields of a value.
    pub(crate) fn new(view: &TransactionView<'a>) -> Self {
        let fields = view.fields();
        Self {
            producer_id: fields.producer_id.0,
            previous_producer_id: fields.previous_producer_id.0,
            next_producer_id: fields.next_producer_id.0,
            producer_epoch: fields.producer_epoch,
            next_producer_epoch: fields.next_producer_epoch,
            transaction_timeout_ms: fields.transaction_timeout_ms,
            transaction_status: view.state().name(),
            transaction_partitions: topics(view),
            transaction_last_update_timestamp_ms: fields.last_update_timestamp_ms,
            transaction_start_timestamp_ms: fields.start_timestamp_ms,
            client_transaction_version: fields.client_transaction_version,
            last_producer_epoch: fields.last_producer_epoch(),
            unknown_tagged_fields: tagged(fields.unknown_tagged_fields()),
            warning: (!fields.warnings.is_empty()).then(|| fields.warnings.to_string()),
        }
    }
}

/// A value's partitions by topic. Duplicates are merged, because a broker keeps the partitions in a set.
fn topics<'a>(view: &TransactionView<'a>) -> Vec<Topic<'a>> {
    let mut by_topic: BTreeMap<&'a [u8], BTreeSet<i32>> = BTreeMap::new();
    for topic in view.partitions().into_iter().flatten() {
        by_topic.entry(topic.topic).or_default().extend(topic.partition_ids());
    }
    by_topic
        .into_iter()
        .map(|(stored, partition_ids)| Topic {
            topic: decode_utf8(stored),
            topic_base64: base64_unless_text(stored),
            partition_ids,
        })
        .collect()
}

fn tagged(fields: TaggedFields<'_>) -> Vec<Tagged> {
    fields.map(|field| Tagged { tag: field.tag, data: base64(field.data) }).collect()
}

/// Formats partition numbers with ranges: `0-2,7`.
pub(crate) fn ranges(ids: &BTreeSet<i32>) -> String {
    let mut text = String::new();
    push_ranges(&mut text, ids.iter().copied());
    text
}

/// Appends [`ranges`] of ascending numbers.
pub(crate) fn push_ranges(text: &mut String, ids: impl Iterator<Item = i32>) {
    let start = text.len();
    let mut ids = ids.peekable();
    let mut digits = itoa::Buffer::new();
    while let Some(first) = ids.next() {
        let mut last = first;
        while let Some(next) = ids.next_if(|&next| last.checked_add(1) == Some(next)) {
            last = next;
        }
        if text.len() > start {
            text.push(',');
        }
        text.push_str(digits.format(first));
        if last > first {
            text.push(if last == first + 1 { ',' } else { '-' });
            text.push_str(digits.format(last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_of_ids() {
        let text = |ids: &[i32]| ranges(&ids.iter().copied().collect());
        assert_eq!(text(&[]), "");
        assert_eq!(text(&[3]), "3");
        assert_eq!(text(&[0, 1]), "0,1");
        assert_eq!(text(&[7, 0, 2, 1, 9, 10]), "0-2,7,9,10");
        assert_eq!(text(&[i32::MIN, -1, i32::MAX]), "-2147483648,-1,2147483647");
    }
}
