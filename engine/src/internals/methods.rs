//! Hidden methods of public types. Each forwards to the engine's own method, which has the documentation.

use std::num::NonZero;
use std::ops::ControlFlow;

use super::{
    AppendAnalysis, CachedBatch, CompletedTransaction, DuplicateBatch, LivePosition, ProducerAppendOrigin,
    Reload, Sabotage, VerificationStateEntry,
};
use crate::batch::BatchFrame;
use crate::compaction::{Cleaner, CleaningReport};
use crate::error::Error;
use crate::io::crash::CrashStorage;
use crate::log::config::ConfigError;
use crate::log::{Log, LogConfig};
use crate::producer_state::{ProducerRejection, ProducerStateEntry, ProducerStateManager, VerificationGuard};
use crate::replay::{Group, OffsetMap, Replay};
use crate::store::StoreOptions;
use crate::types::{Offset, ProducerId};

#[doc(hidden)]
impl Replay {
    pub fn threads_at_most(self, threads: NonZero<usize>) -> Self {
        self.limit_threads(threads)
    }

    pub fn threads_max(&self) -> NonZero<usize> {
        self.thread_limit()
    }

    pub fn memory_budget_by_threads(self, budget: impl Fn(NonZero<usize>) -> Option<u64>) -> Self {
        self.budget_by_threads(budget)
    }
}

#[doc(hidden)]
impl OffsetMap {
    pub fn selected_groups(&self, is_wanted: &dyn Fn(&str) -> bool) -> impl Iterator<Item = Group> + use<'_> {
        self.groups_accepted_by(is_wanted)
    }
}

#[doc(hidden)]
impl CrashStorage {
    pub fn sabotage(&self, sabotage: Sabotage) {
        self.set_sabotage(sabotage);
    }

    pub fn keep_birth_times(&self) {
        self.start_birth_times();
    }
}

#[doc(hidden)]
impl<'a> ProducerStateEntry<'a> {
    pub fn batches(&self) -> impl DoubleEndedIterator<Item = &'a CachedBatch> {
        self.cached_batches()
    }

    pub fn last_batch(&self) -> Option<&'a CachedBatch> {
        self.newest_batch()
    }
}

#[doc(hidden)]
impl StoreOptions {
    pub fn keep_active_producers(mut self, count: usize) -> Self {
        self.active_producers_min = Some(count);
        self
    }

    /// Like `replicated`, for `redrive-server`. The directory does not become a replica's, because the server's own files
    /// show whether it has peers.
    pub fn replicated_by_server(mut self) -> Self {
        self.is_in_server = true;
        self.replicated()
    }
}

#[doc(hidden)]
impl crate::Broker {
    /// Lets clients begin transactions that the next open aborts. A test can then leave one open in any store, as the
    /// crash of a large commit does.
    #[must_use]
    pub fn with_abortable_transactions(&self) -> Self {
        let mut broker = self.clone();
        broker.accepts_transactions = true;
        broker
    }
}

#[doc(hidden)]
impl Log {
    pub fn keep_active_producers(&self, count: usize) {
        self.set_active_producers_min(count);
    }

    pub fn override_config(&self, config: LogConfig) -> Result<(), ConfigError> {
        self.set_config_unguarded(config)
    }
}

#[doc(hidden)]
impl ProducerStateManager {
    pub fn keep_active_producers(&mut self, count: usize) {
        self.set_active_min(count);
    }

    pub fn begin_append(&self, origin: ProducerAppendOrigin) -> AppendAnalysis {
        self.begin_analysis(origin)
    }

    pub fn analyze(
        &self,
        analysis: &mut AppendAnalysis,
        frame: &BatchFrame<'_>,
        guard: Option<VerificationGuard>,
        transaction_version: i16,
    ) -> Result<Option<DuplicateBatch>, ProducerRejection> {
        self.analyze_batch(analysis, frame, guard, transaction_version)
    }

    pub fn apply(&mut self, analysis: AppendAnalysis, log_end_offset: Offset) -> Vec<CompletedTransaction> {
        self.apply_analysis(analysis, log_end_offset)
    }

    pub fn complete(&mut self, transaction: &CompletedTransaction) -> bool {
        self.complete_transaction(transaction)
    }

    pub fn replay(
        &mut self,
        frame: &BatchFrame<'_>,
    ) -> Result<Option<CompletedTransaction>, ProducerRejection> {
        self.replay_batch(frame)
    }

    pub fn begin_reload(&mut self, snapshots: &[Offset], log_start: Offset, end: Offset) -> Reload {
        self.plan_reload(snapshots, log_start, end)
    }

    pub fn verification_state_entry(&self, producer_id: ProducerId) -> Option<&VerificationStateEntry> {
        self.pending_verification(producer_id)
    }
}

#[doc(hidden)]
impl Cleaner {
    pub fn clean_known(
        &mut self,
        log: &Log,
        end: Offset,
        live: &[LivePosition],
        now_ms: i64,
        pace: &dyn Fn(u64) -> ControlFlow<()>,
    ) -> Result<CleaningReport, Error> {
        self.clean_by_positions(log, end, live, now_ms, pace)
    }
}
