//! Connects the transaction coordinator to a store's partitions.
//!
//! The coordinator needs several *services* from its host. This file supplies the store's own: producer ids from a
//! file, markers that are appended to the local partitions, and the handling of the coordinator's events.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::markers::write_markers;
use crate::coordinator::markers::MarkerHost;
use crate::coordinator::services::catch_panic;
use crate::coordinator::{
    CoordinatorError, CoordinatorObserver, MarkerResponse, MarkerSender, Owner, PartitionLeader,
    ProducerIdFile, ProducerIds, Services, Shard,
};
use crate::format::error::Error;
use crate::format::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::format::types::{ProducerId, TopicPartition};
use crate::log::journal::OWN_IDS_FROM;
use crate::log_dir::EndedTransaction;
use crate::runtime::scheduler::Due;
use crate::store::config::options::StoreOptions;
use crate::store::context::context::Context;
use crate::store::context::job::Job;
use crate::store::error::{Result, StoreError};
use crate::store::partition::catalog::Catalog;
use crate::store::partition::partition::Partition;

/// The marker requests that a store may have in flight to its own partitions. With several, new markers join the next sync
/// instead of waiting for the previous request.
const LOCAL_REQUESTS_MAX: usize = 8;
/// The name of the file from which the store hands out producer ids.
pub(crate) const PRODUCER_IDS: &str = "redrive-producer-ids";

/// Reads the file of producer ids, and skips the ids that a later version of that file may have handed out. The file
/// may have been lost, or restored from a backup, while the clients with those ids still run.
pub(crate) fn producer_id_file(options: &StoreOptions, directory: &Path) -> Result<ProducerIdFile, Error> {
    // Each run starts at the Unix time in ms times 1,024, and so above the ids of all earlier runs. That is also far
    // above the ids of a Kafka controller, which counts from 0. The clamp keeps the product from overflowing.
    let now_ms = options.clock.now_ms().clamp(0, 1 << 50);
    let mut first = ProducerId((now_ms << 10).max(OWN_IDS_FROM));
    if options.is_replicated || options.markers.is_some() {
        // Other stores hand out ids for the same partitions, and their clocks agree. So start at a random distance of
        // less than 2^61, which leaves half of all ids for later runs.
        first.0 += (RandomState::new().hash_one(0) >> 3).cast_signed();
    }
    let file = ProducerIdFile::open(Arc::clone(&options.storage), &directory.join(PRODUCER_IDS), first)?;

    // If the file is ahead of the clock, only chance can keep two runs from the same file apart.
    let stored = file.peek();
    if stored > first {
        let gap = RandomState::new().hash_one(0) as u32;
        file.skip_to(ProducerId(stored.0.saturating_add(gap.into())));
    } else {
        file.skip_to(first);
    }
    Ok(file)
}

/// Builds the coordinator's services. The ids below `next_producer_id` are in use, whatever the file of producer ids
/// says. It also returns the source of producer ids, if that is the store's own.
pub(crate) fn services(
    catalog: &Arc<Catalog>,
    directory: &Path,
    next_producer_id: ProducerId,
) -> Result<(Services, Option<Arc<LocalProducerIds>>)> {
    let context = &catalog.context;
    let options = catalog.context.options.clone();
    let local = Arc::new(LocalServices { catalog: Arc::clone(catalog) });
    let mut local_ids = None;
    let producer_ids = match options.producer_ids {
        Some(producer_ids) => producer_ids,
        None => {
            let file = producer_id_file(&context.options, directory)?;
            file.skip_to(next_producer_id);
            local_ids.insert(Arc::new(LocalProducerIds { file, context: Arc::clone(context) })).clone()
        }
    };
    let markers = options.markers.unwrap_or_else(|| local.clone());
    let services = Services {
        authorizer: options.authorizer,
        clock: options.clock,
        observer: local,
        ..Services::new(markers, producer_ids)
    };
    Ok((services, local_ids))
}

/// Hands out producer ids from the store's file, and notes in the store's journal which ids are used.
pub(crate) struct LocalProducerIds {
    file: ProducerIdFile,
    context: Arc<Context>,
}

impl LocalProducerIds {
    pub(super) fn needs_block(&self) -> bool {
        self.file.needs_block()
    }

    /// Waits until an id can be handed out without a sync. Fails as a request does that finds no id.
    pub(crate) async fn reserve(self: &Arc<Self>) -> Result<(), CoordinatorError> {
        // Other requests may have used up the new block before this one is polled again.
        while self.needs_block() {
            let ids = Arc::clone(self);
            let reserve =
                move || ids.context.check().is_ok() && ids.stop_on(ids.file.reserve()) == Some(true);
            if !self.context.blocking.run(reserve).await {
                return Err(CoordinatorError::CoordinatorLoadInProgress);
            }
        }
        Ok(())
    }

    fn stop_on<T>(&self, result: Result<T, Error>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(error) if error.is_transient() => {}
            Err(error) => self.context.stopped.set(error.into()),
        }
        None
    }
}

impl ProducerIds for LocalProducerIds {
    fn next(&self) -> Option<ProducerId> {
        let id = self.stop_on(self.file.try_next())??;
        if let Some(journal) = &self.context.journal {
            journal.note_producer_id(ProducerId(id.0.saturating_add(1)));
        }
        Some(id)
    }
}

/// Writes the coordinator's markers to this store's partitions, and receives the coordinator's events.
struct LocalServices {
    catalog: Arc<Catalog>,
}

/// Runs the coordinator's work as the store's jobs.
pub(crate) fn owner(catalog: Arc<Catalog>) -> Owner {
    let waker = |job: Job| {
        let scheduler = catalog.context.scheduler.clone();
        Arc::new(move || scheduler.schedule(&job, Due::Now))
    };
    let serve = waker(Job::Serve);
    let load = waker(Job::LoadIds);

    let is_local = catalog.context.options.markers.is_none();
    let topics = Arc::clone(&catalog);
    let markers = MarkerHost {
        requests_max: if is_local { LOCAL_REQUESTS_MAX } else { 1 },
        needs_whole_transactions: is_local,
        has_deleted: Arc::new(move |name| topics.has_deleted(name)),
    };

    // After the coordinator appends, the high watermark must rise. Leave that to the store's `Partition`, because only
    // it knows whether it has become a follower that is truncating the log.
    let appended = Box::new(move |shard: &Shard| {
        let log = shard.log();
        let has_work = log.high_watermark() < log.log_end_offset() || log.is_poisoned();
        if has_work
            && let Ok(partition) = catalog.partition(TRANSACTION_STATE_TOPIC, log.topic_partition().partition)
        {
            // Call the user's `on_append`. Then raise the high watermark, or stop the store if the log is poisoned.
            catch_panic("on_append", || {
                partition.call_on_append();
                partition.wake_followers();
                partition.advance();
            });
        }
    });
    Owner { appended, serve, load, markers }
}

impl CoordinatorObserver for LocalServices {
    fn served(&self, partition: i32, epoch: i32) {
        if let Ok(served) = self.catalog.partition(TRANSACTION_STATE_TOPIC, partition) {
            // Requests may be waiting for the load, and its ids may time out or expire.
            served.wake_waiters();
            served.follow_soon();
        }
        self.catalog.context.options.observer.served(partition, epoch);
    }

    fn refused(&self, partition: i32, error: &Error) {
        let context = &self.catalog.context;
        // If the log is corrupt, a store that ends its own transactions must stop. No other broker will write the
        // markers that its commits are waiting for.
        if !context.options.keeps_open_transactions && matches!(error, Error::Corrupt(_)) {
            context.stopped.set(StoreError::Unavailable(error.to_string()));
        }
        context.has_refused.store(true, Ordering::Release);
        self.catalog.partitions().iter().for_each(Partition::wake_waiters);
        context.options.observer.refused(partition, error);
    }

    fn maintenance_failed(&self, partition: i32, reason: &str) {
        self.catalog.context.options.observer.maintenance_failed(partition, reason);
    }
}

impl MarkerSender for LocalServices {
    fn leader(&self, name: &TopicPartition) -> PartitionLeader {
        match self.catalog.partition(&name.topic, name.partition) {
            Err(_) => PartitionLeader::Deleted,
            Ok(partition) if partition.leader_epoch().is_none() => PartitionLeader::Unknown,
            Ok(_) => PartitionLeader::Broker(0),
        }
    }

    fn delivers_transaction_version(&self) -> bool {
        true
    }

    fn send(&self, _broker: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let written = write_markers(&self.catalog, transactions);
        self.catalog.context.executor.spawn(async move { response.answer(written.await) });
    }
}
