//! The transactions of a coordinator, for people (ListTransactions).

use std::sync::Arc;

use super::state::Shard;
use crate::coordinator::pattern::IdPattern;
use crate::coordinator::state_machine::{CoordinatorError, Transaction};
use crate::replay::{PartitionOutcome, canonical};
use crate::transaction_log::TransactionState::{self, Dead};
use crate::transaction_log::decode_utf8;
use crate::types::ProducerId;

/// Which transactions are listed: those that pass each of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionFilter {
    /// Only of these producers, if there are any.
    pub producer_ids: Vec<ProducerId>,
    /// Only in states with these names, if there are any.
    pub states: Vec<String>,
    /// Only those that began more than so many ms ago, if it is not negative. Ids without a transaction count as ancient.
    pub duration_ms: i64,
    /// Only ids that match as a whole, if it is not empty; the syntax is RE2's.
    pub transactional_id_pattern: String,
}

impl Default for TransactionFilter {
    /// Lists all.
    fn default() -> Self {
        let (producer_ids, states) = (Vec::new(), Vec::new());
        Self { producer_ids, states, duration_ms: -1, transactional_id_pattern: String::new() }
    }
}

/// A row of a list.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedTransaction {
    /// The id.
    pub transactional_id: Arc<[u8]>,
    /// Its producer.
    pub producer_id: ProducerId,
    /// Its state.
    pub state: TransactionState,
}

/// A filter that was looked through.
#[derive(Debug)]
pub(crate) struct Selection<'f> {
    filter: &'f TransactionFilter,
    states: Vec<TransactionState>,
    pattern: Option<IdPattern>,
    now_ms: i64,
}

impl<'f> Selection<'f> {
    /// # Errors
    /// InvalidRegularExpression
    pub(crate) fn new(filter: &'f TransactionFilter, now_ms: i64) -> Result<Self, CoordinatorError> {
        let states = filter.states.iter().filter_map(|name| name.parse().ok());
        let pattern = match &*filter.transactional_id_pattern {
            "" => None,
            pattern => Some(pattern.parse().map_err(|_| CoordinatorError::InvalidRegularExpression)?),
        };
        Ok(Self { filter, states: states.collect(), pattern, now_ms })
    }

    /// The names that no state has.
    pub(crate) fn unknown_states(&self) -> Vec<String> {
        let names = self.filter.states.iter();
        names.filter(|name| name.parse::<TransactionState>().is_err()).cloned().collect()
    }

    fn add(&self, id: &Arc<[u8]>, transaction: &Transaction, rows: &mut Vec<ListedTransaction>) {
        if self.has(id, transaction) {
            let (producer_id, state) = (transaction.producer().producer_id, transaction.state());
            rows.push(ListedTransaction { transactional_id: Arc::clone(id), producer_id, state });
        }
    }

    fn has(&self, id: &[u8], transaction: &Transaction) -> bool {
        let TransactionFilter { producer_ids, states, duration_ms, .. } = self.filter;
        let age_ms = self.now_ms.saturating_sub(transaction.start_timestamp_ms());
        transaction.state() != Dead
            && (producer_ids.is_empty() || producer_ids.contains(&transaction.producer().producer_id))
            && (states.is_empty() || self.states.contains(&transaction.state()))
            && (*duration_ms < 0 || age_ms > *duration_ms)
            && self.pattern.as_ref().is_none_or(|pattern| pattern.is_match(&decode_utf8(id)))
    }
}

impl Shard {
    /// Adds the rows of this partition. Requests go on meanwhile: each row is true, of one moment or another, and an id may have
    /// two, of which the later one is the newer.
    ///
    /// Cost: a read of the newest value of each id that is not decoded.
    ///
    /// # Errors
    /// NotCoordinator; CoordinatorNotAvailable where the log cannot be read.
    pub(crate) fn list(
        &self,
        selection: &Selection<'_>,
        rows: &mut Vec<ListedTransaction>,
    ) -> Result<(), CoordinatorError> {
        let before = rows.len();
        loop {
            rows.truncate(before);
            let loaded = self.inner.lock().ids.loaded().cloned();
            self.list_loaded(loaded.as_deref(), selection, rows)?;
            for (inner, slots) in self.chunks() {
                for known in slots.filter_map(|slot| inner.ids.get(slot)) {
                    selection.add(&known.id, &known.transaction, rows);
                }
            }
            let inner = self.inner.lock();
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            // Ids that were left to a newer load meanwhile may be missing.
            if loaded.is_none_or(|loaded| inner.ids.is_newest(&loaded)) {
                return Ok(());
            }
        }
    }

    /// Each id that was loaded, as it is now.
    fn list_loaded(
        &self,
        loaded: Option<&PartitionOutcome>,
        selection: &Selection<'_>,
        rows: &mut Vec<ListedTransaction>,
    ) -> Result<(), CoordinatorError> {
        for entry in loaded.and_then(PartitionOutcome::map).into_iter().flat_map(|map| map.iter()) {
            let entry = entry.map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
            let inner = self.inner.lock();
            if inner.has_ended {
                return Err(CoordinatorError::NotCoordinator);
            }
            match inner.ids.find(entry.stored_id()) {
                Ok(slot) => {
                    if let Some(known) = slot.and_then(|slot| inner.ids.get(slot)) {
                        selection.add(&known.id, &known.transaction, rows);
                    }
                }
                Err(_) => {
                    drop(inner);
                    let metadata = entry.metadata().map_err(|_| CoordinatorError::CoordinatorNotAvailable)?;
                    let id = Arc::from(&*canonical(entry.stored_id()));
                    selection.add(&id, &Transaction::from(&metadata), rows);
                }
            }
        }
        Ok(())
    }
}
