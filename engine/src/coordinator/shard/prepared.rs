//! The prepared transactions, which a new leader must complete. A standby tracks them before the election, so that the
//! new leader need not read them.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::catch_up::read_from;
use crate::coordinator::state_machine::TransactionStateMachine;
use crate::format::error::Error;
use crate::format::types::Offset;
use crate::log::Log;
use crate::replay::{ReplayedPartition, canonical};

/// The ids in PrepareCommit or PrepareAbort as of an offset.
#[derive(Clone)]
pub(crate) struct PreparedTransactions {
    pub(super) end: Offset,
    /// Each id's state, and the offset of its latest record.
    pub(super) by_id: BTreeMap<Arc<[u8]>, (TransactionStateMachine, Offset)>,
}

impl PreparedTransactions {
    /// Reads the prepared transactions of a loaded partition that ends at `end`.
    pub(crate) fn read(loaded: &ReplayedPartition, end: Offset) -> Result<Self, Error> {
        let mut by_id = BTreeMap::new();
        for entry in loaded.map().into_iter().flat_map(|map| map.pending_completion()) {
            let entry = entry?;
            let metadata = entry.decode(&loaded.directory)?;
            by_id.insert(
                canonical(entry.stored_id()).into(),
                (TransactionStateMachine::from(&metadata), entry.offset()),
            );
        }
        Ok(Self { end, by_id })
    }

    /// Returns the set after applying the records up to `end`. The log must have had only appends since `self.end`.
    pub(crate) fn advanced(&self, log: &Log, end: Offset) -> Result<Self, Error> {
        let mut by_id = self.by_id.clone();
        read_from(log, self.end, |offset, id, metadata| {
            if offset >= end {
                return;
            }
            match metadata {
                Some(metadata) if metadata.state.is_pending_completion() => {
                    by_id.insert(canonical(id).into(), (TransactionStateMachine::from(&metadata), offset));
                }
                // Any other state, or a tombstone, means that the id is no longer prepared.
                _ => _ = by_id.remove(&*canonical(id)),
            }
        })?;
        Ok(Self { end, by_id })
    }
}
