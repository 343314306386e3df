//! Rankings of transactional ids.

use redrive::replay::EntryRef;
use serde::Serialize;

use crate::output::row::Id;

/// The length of each ranking.
pub(crate) const IDS_MAX: usize = 10;

/// An id whose newest record is large.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct LargestId {
    /// Partition of the transaction log.
    pub(crate) partition: i32,
    /// Offset of the record.
    pub(crate) offset: i64,
    #[serde(flatten)]
    pub(crate) id: Id<'static>,
    pub(crate) transaction_status: &'static str,
    /// Bytes in the log, with the record's share of its batch.
    pub(crate) bytes: u32,
}

/// An id with many records.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BusiestId {
    /// Partition of the transaction log.
    pub(crate) partition: i32,
    /// The id, decoded as Kafka decodes it.
    pub(crate) transactional_id: String,
    /// Records in the log, tombstones among them; may be too small by `records_error`.
    pub(crate) records: u64,
    /// 0 where records are counted exactly.
    pub(crate) records_error: u64,
}

/// A transaction that is Ongoing or waits for its markers.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct OpenTransaction {
    pub(crate) partition: i32,
    #[serde(flatten)]
    pub(crate) id: Id<'static>,
    pub(crate) transaction_status: &'static str,
    pub(crate) age_ms: u64,
    pub(crate) timeout_ms: i32,
}

/// Copies the id of an entry.
pub(crate) fn owned_id(entry: EntryRef<'_>) -> Id<'static> {
    let Id { transactional_id, transactional_id_base64 } = Id::new(entry.stored_id());
    Id { transactional_id: transactional_id.into_owned().into(), transactional_id_base64 }
}

/// Inserts a new item into a ranking, if it is among the best. `stays_ahead` says whether an item of the ranking comes
/// before the new one. `item` builds the new item, and is called only if it is inserted.
#[inline(always)]
pub(crate) fn rank<T>(ranking: &mut Vec<T>, stays_ahead: impl Fn(&T) -> bool, item: impl FnOnce() -> T) {
    // The new item is left out if the ranking is full, and even its last item stays ahead.
    let is_left_out = ranking.get(IDS_MAX - 1).is_some_and(&stays_ahead);
    if !is_left_out {
        insert(ranking, stays_ahead, item);
    }
}

#[cold]
fn insert<T>(ranking: &mut Vec<T>, stays_ahead: impl Fn(&T) -> bool, item: impl FnOnce() -> T) {
    ranking.insert(ranking.partition_point(stays_ahead), item());
    ranking.truncate(IDS_MAX);
}

/// Returns the items with the largest keys, in their given order where keys are equal.
pub(crate) fn top<'a, T: Clone + 'a>(items: impl Iterator<Item = &'a T>, key: impl Fn(&T) -> u64) -> Vec<T> {
    let mut ranking = Vec::new();
    items.for_each(|item| rank(&mut ranking, |other| key(other) >= key(item), || item.clone()));
    ranking
}
