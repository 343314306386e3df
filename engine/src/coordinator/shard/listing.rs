//! Answers ListTransactions for one partition, while requests continue.
//!
//! The listing combines the loaded map with the decoded ids, which have the newer state. When a newer map replaces the
//! loaded one, the evicted ids are only in the new map.

use std::sync::Arc;

use super::ids::{DecodedId, IdStatus};
use super::shard::{ENTRIES_PER_CHUNK, Shard};
use crate::coordinator::pattern::IdPattern;
use crate::coordinator::state_machine::CoordinatorError;
use crate::format::transaction_log::TransactionState::{self, Dead};
use crate::format::transaction_log::decode_utf8;
use crate::format::types::ProducerId;
use crate::replay::{ReplayedPartition, canonical};
use crate::sys::cold::ColdSort;

/// The filters of a ListTransactions request. A transaction must pass all of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionFilter {
    /// Producer ids to include. Empty means all.
    pub producer_ids: Vec<ProducerId>,
    /// Names of the states to include. Empty means all.
    pub states: Vec<String>,
    /// Includes only transactions that started more than this many ms ago; negative means all. An id without a
    /// transaction has start time −1.
    pub duration_ms: i64,
    /// An [`IdPattern`] (RE2/J syntax) that the whole id must match. Empty means all.
    pub transactional_id_pattern: String,
}

impl Default for TransactionFilter {
    /// Matches every transaction.
    fn default() -> Self {
        let producer_ids = Vec::new();
        let states = Vec::new();
        Self { producer_ids, states, duration_ms: -1, transactional_id_pattern: String::new() }
    }
}

/// One entry of a ListTransactions response.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedTransaction {
    /// The transactional id.
    pub transactional_id: Arc<[u8]>,
    /// The producer id.
    pub producer_id: ProducerId,
    /// The transaction state.
    pub state: TransactionState,
}

/// A parsed filter.
#[derive(Debug)]
pub(crate) struct Selection<'f> {
    filter: &'f TransactionFilter,
    /// The filter's producer ids, sorted.
    producer_ids: Vec<ProducerId>,
    states: Vec<TransactionState>,
    pattern: Option<IdPattern>,
    now_ms: i64,
}

impl<'f> Selection<'f> {
    /// Parses a filter.
    ///
    /// # Errors
    /// InvalidRegularExpression
    pub(crate) fn new(filter: &'f TransactionFilter, now_ms: i64) -> Result<Self, CoordinatorError> {
        let named =
            Vec::from_iter(filter.states.iter().filter_map(|name| name.parse::<TransactionState>().ok()));
        let states = TransactionState::ALL
            .into_iter()
            .filter(|state| *state != Dead && (filter.states.is_empty() || named.contains(state)));
        let pattern = match &*filter.transactional_id_pattern {
            "" => None,
            pattern => Some(pattern.parse().map_err(|_| CoordinatorError::InvalidRegularExpression)?),
        };
        let mut producer_ids = filter.producer_ids.clone();
        producer_ids.cold_sort();
        Ok(Self { filter, producer_ids, states: states.collect(), pattern, now_ms })
    }

    /// Returns the filter's unrecognized state names.
    pub(crate) fn unknown_states(&self) -> Vec<String> {
        let names = self.filter.states.iter();
        names.filter(|name| name.parse::<TransactionState>().is_err()).cloned().collect()
    }

    /// Adds a row for a decoded id if it passes the filters.
    fn add(&self, DecodedId { id, transaction, .. }: &DecodedId, rows: &mut Vec<ListedTransaction>) {
        let producer_id = transaction.producer().producer_id;
        let state = transaction.state();
        if self.states.contains(&state) && self.matches(id, producer_id, transaction.start_timestamp_ms()) {
            rows.push(ListedTransaction { transactional_id: Arc::clone(id), producer_id, state });
        }
    }

    /// Applies every filter except the state.
    fn matches(&self, id: &[u8], producer_id: ProducerId, start_ms: i64) -> bool {
        let has_producer_id =
            self.producer_ids.is_empty() || self.producer_ids.binary_search(&producer_id).is_ok();
        let duration_ms = self.filter.duration_ms;
        let is_old_enough = duration_ms < 0 || self.now_ms.saturating_sub(start_ms) > duration_ms;
        has_producer_id
            && is_old_enough
            && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&decode_utf8(id)))
    }
}

impl Shard {
    /// Returns this partition's matching rows, one per id and without authorization.
    pub(crate) fn list_matching(
        &self,
        filter: &TransactionFilter,
        now_ms: i64,
    ) -> Result<Vec<ListedTransaction>, CoordinatorError> {
        let mut rows = Vec::new();
        self.list(&Selection::new(filter, now_ms)?, &mut rows)?;
        rows.sort();
        rows.dedup_by(|a, b| a.transactional_id == b.transactional_id);
        Ok(rows)
    }

    /// Appends this partition's matching rows. Requests run concurrently, so the result is not a consistent snapshot.
    /// An id may appear twice; the later row is newer.
    ///
    /// # Errors
    /// NotCoordinator, or CoordinatorNotAvailable if the log cannot be read.
    pub(crate) fn list(
        &self,
        selection: &Selection<'_>,
        rows: &mut Vec<ListedTransaction>,
    ) -> Result<(), CoordinatorError> {
        let earlier_row_count = rows.len();
        let mut scan_guard = None;
        loop {
            rows.truncate(earlier_row_count);
            let loaded = Arc::clone(self.inner.lock().ids.loaded());
            self.list_loaded(&loaded, selection, rows)?;
            for (inner, slots) in self.chunks() {
                for decoded in slots.filter_map(|slot| inner.ids.get(slot)) {
                    selection.add(decoded, rows);
                }
            }

            let inner = self.inner.lock();
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            // If the map was replaced during the listing, an id may have been evicted to the new map and missed. Retry.
            if inner.ids.is_newest(&loaded) {
                return Ok(());
            }
            drop(inner);
            // Block the next replacement of the map, so that the retry finishes. The first attempt does not block it,
            // because constant listing could then prevent eviction.
            scan_guard.get_or_insert_with(|| self.scanning.read());
        }
    }

    /// Lists the ids of the loaded map in their current state.
    fn list_loaded(
        &self,
        loaded: &ReplayedPartition,
        selection: &Selection<'_>,
        rows: &mut Vec<ListedTransaction>,
    ) -> Result<(), CoordinatorError> {
        let Some(map) = loaded.map() else { return Ok(()) };
        // Filter by the stored records. An id that has changed since the load may be filtered out by mistake here, but
        // such an id is decoded, so `list` finds it among the decoded ids.
        let threads = 1;
        let selected = map.select_on(threads, &selection.states, &|entry| {
            // Select an unreadable record, so that the loop below reports it.
            let Ok(view) = entry.view() else { return true };
            selection.matches(entry.stored_id(), view.fields().producer_id, view.fields().start_timestamp_ms)
        });
        let selected = selected.map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;

        rows.reserve(selected.len());
        for start in (0..selected.len()).step_by(ENTRIES_PER_CHUNK.get()) {
            self.yield_to_requests();
            let inner = self.inner.lock();
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            for entry in selected.range(start..selected.len().min(start + ENTRIES_PER_CHUNK.get())) {
                match inner.ids.find(entry.stored_id()) {
                    IdStatus::Decoded(slot) => {
                        if let Some(decoded) = inner.ids.get(slot) {
                            selection.add(decoded, rows);
                        }
                        continue;
                    }
                    // The id was deleted after the load.
                    IdStatus::Absent => continue,
                    // The id is not decoded, so the entry is its current state, unless the id has expired.
                    IdStatus::AskMap(_) => {}
                }
                if inner.ids.expired.is_deleted(entry.offset()) {
                    continue;
                }
                let view = entry.view().map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
                rows.push(ListedTransaction {
                    transactional_id: Arc::from(&*canonical(entry.stored_id())),
                    producer_id: view.fields().producer_id,
                    state: entry.state(),
                });
            }
        }
        Ok(())
    }
}
