//! Connects the transaction coordinator to a store's partitions.
//!
//! The coordinator needs several *services* from its host. This file supplies the store's own: producer ids from a
//! file, markers that are appended to the local partitions, and the handling of the coordinator's events.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::coordinator::{
    CoordinatorObserver, MarkerResponse, MarkerSender, Owner, PartitionLeader, ProducerIdFile, ProducerIds,
    Services,
};
use crate::error::{Error, kafka};
use crate::log::{Log, MarkerRequest};
use crate::log_dir::EndedTransaction;
use crate::machine::sync::AtomicU32;
use crate::producer_state::ProducerRejection;
use crate::scheduler::Due;
use crate::store::config::options::StoreOptions;
use crate::store::context::Context;
use crate::store::error::{Result, StoreError};
use crate::store::job::Job;
use crate::store::recovery::consistency::OWN_IDS_FROM;
use crate::store::topic::catalog::Catalog;
use crate::store::topic::moment::Marking;
use crate::store::topic::partition::{Partition, Role};
use crate::transaction_log::TRANSACTION_STATE_TOPIC;
use crate::types::{Offset, ProducerId, TopicPartition};

/// The number of made-up broker ids under which the store receives markers. The coordinator keeps one marker request in
/// flight per broker id. Rotating through several ids lets new markers join the next sync instead of waiting for the
/// previous request.
const MARKER_CHANNELS: u32 = 8;
/// The name of the file from which the store hands out producer ids.
pub(crate) const PRODUCER_IDS: &str = "redrive-producer-ids";

/// Reads the file of producer ids, and skips the ids that a later version of that file may have handed out. The file
/// may have been lost, or restored from a backup, while the clients with those ids still run.
pub(crate) fn producer_id_file(options: &StoreOptions, directory: &Path) -> Result<ProducerIdFile, Error> {
    // Each run starts at the Unix time in ms times 1,024, and so above the ids of all earlier runs. That is also far
    // above the ids of a Kafka controller, which counts from 0. The clamp keeps the product from overflowing.
    let now_ms = options.clock.now_ms().clamp(0, 1 << 50);
    let first = ProducerId((now_ms << 10).max(OWN_IDS_FROM));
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
/// says.
pub(crate) fn services(
    catalog: &Arc<Catalog>,
    directory: &Path,
    next_producer_id: ProducerId,
) -> Result<Services> {
    let context = &catalog.context;
    let options = catalog.context.options.clone();
    let local = Arc::new(LocalServices { catalog: Arc::clone(catalog), requests: AtomicU32::new(0) });
    let producer_ids = match options.producer_ids {
        Some(producer_ids) => producer_ids,
        None => {
            let file = producer_id_file(&context.options, directory)?;
            file.skip_to(next_producer_id);
            Arc::new(LocalProducerIds { file, context: Arc::clone(context) })
        }
    };
    let markers = options.markers.unwrap_or_else(|| local.clone());
    Ok(Services {
        authorizer: options.authorizer,
        clock: options.clock,
        observer: local,
        ..Services::new(markers, producer_ids)
    })
}

/// Hands out producer ids from the store's file, and notes in the store's journal which ids are used.
struct LocalProducerIds {
    file: ProducerIdFile,
    context: Arc<Context>,
}

impl ProducerIds for LocalProducerIds {
    fn next(&self) -> Option<ProducerId> {
        let id = match self.file.try_next() {
            Ok(id) => id?,
            Err(error) => {
                if !error.is_transient() {
                    self.context.stopped.set(error.into());
                }
                return None;
            }
        };
        if let Some(journal) = &self.context.journal {
            journal.note_producer_id(ProducerId(id.0.saturating_add(1)));
        }
        Some(id)
    }
}

/// Writes the coordinator's markers to this store's partitions, and receives the coordinator's events.
struct LocalServices {
    catalog: Arc<Catalog>,
    /// The number of marker requests so far, which selects the broker id for the next one.
    requests: AtomicU32,
}

/// Runs the coordinator's work as the store's jobs.
pub(crate) fn owner(catalog: Arc<Catalog>) -> Owner {
    let waker = |job: Job| {
        let scheduler = catalog.context.scheduler.clone();
        Arc::new(move || scheduler.schedule(&job, Due::Now))
    };
    let serve = waker(Job::Serve);
    let load = waker(Job::LoadIds);
    // After the coordinator appends, the high watermark must rise. Leave that to the store's `Partition`, because only
    // it knows whether it has become a follower that is truncating the log.
    let appended = Box::new(move |log: &Log| {
        let has_work = log.high_watermark() < log.log_end_offset() || log.is_poisoned();
        if has_work
            && let Ok(partition) = catalog.partition(TRANSACTION_STATE_TOPIC, log.topic_partition().partition)
        {
            // Call the user's `on_append`. Then raise the high watermark, or stop the store if the log is poisoned.
            partition.call_on_append();
            partition.wake_followers();
            partition.advance();
        }
    });
    Owner { appended, serve, load }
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
            Ok(partition) if partition.is_transaction_state() => PartitionLeader::Broker(0),
            Ok(_) => {
                PartitionLeader::Broker((self.requests.load(Ordering::Relaxed) % MARKER_CHANNELS) as i32)
            }
        }
    }

    fn send(&self, _broker: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let written = write_markers(&self.catalog, transactions);
        self.catalog.context.executor.spawn(async move { response.answer(written.await) });
    }
}

/// The place of one marker's error code in the result of `write_markers`.
struct CodePosition {
    transaction: usize,
    /// The index among the transaction's partitions.
    partition: usize,
}

/// The markers for one partition, and the place of each one's error code.
#[derive(Default)]
struct PartitionMarkers {
    markers: Vec<MarkerRequest>,
    code_positions: Vec<CodePosition>,
}

fn markers_by_partition(transactions: &[EndedTransaction]) -> BTreeMap<&TopicPartition, PartitionMarkers> {
    let mut by_partition: BTreeMap<_, PartitionMarkers> = BTreeMap::new();
    for (transaction, ended) in transactions.iter().enumerate() {
        for (partition, name) in ended.partitions.iter().enumerate() {
            let PartitionMarkers { markers, code_positions } = by_partition.entry(name).or_default();
            code_positions.push(CodePosition { transaction, partition });
            markers
                .push(MarkerRequest { marker: ended.marker, transaction_version: ended.transaction_version });
        }
    }
    by_partition
}

/// Appends markers now, with one write per partition. Once they are acknowledged, the future returns an error code for
/// each partition of each transaction.
pub(crate) fn write_markers(
    catalog: &Catalog,
    transactions: &[EndedTransaction],
) -> impl Future<Output = Vec<Vec<i16>>> + use<> {
    let context = Arc::clone(&catalog.context);
    let started = Instant::now();
    let by_partition = markers_by_partition(transactions);

    // Every append shares the store's `roles` lock. Hold it once for all partitions. A snapshot that takes it
    // exclusively then finds all of a transaction's markers or none. The child of a `fork` must not take a lock, and
    // its appends fail anyway.
    let roles = context.check_process().is_ok().then(|| context.roles.read());
    let partitions =
        Vec::from_iter(by_partition.keys().map(|name| catalog.partition(&name.topic, name.partition)));
    // The markings warn readers that a transaction's markers may so far be visible in only some of its partitions.
    let markings =
        if context.orders_commits() { Marking::begin(partitions.iter().flatten()) } else { Vec::new() };
    let mut appends = Vec::with_capacity(partitions.len());
    for (partition, PartitionMarkers { markers, code_positions }) in
        partitions.into_iter().zip(by_partition.into_values())
    {
        let appended = partition.and_then(|partition| append_markers(partition, &markers));
        appends.push((code_positions, appended));
    }
    drop(roles);

    if !markings.is_empty() {
        // End the markings in a task of the store. The future below cannot do it, because the caller may drop that
        // future before the markers are visible.
        let last_markers = appends.iter().map(|(_, appended)| appended.as_ref().ok()?.last());
        context.executor.spawn(end_markings(Arc::clone(&context), markings, last_markers.collect()));
    }

    let mut codes: Vec<_> = transactions.iter().map(|ended| vec![0; ended.partitions.len()]).collect();
    async move {
        for (code_positions, appended) in appends {
            for (index, CodePosition { transaction, partition }) in code_positions.into_iter().enumerate() {
                codes[transaction][partition] = match &appended {
                    Ok(appended) => appended.code(index).await,
                    Err(error) => error.error_code(),
                };
            }
        }
        if !context.process.is_forked() {
            context.marker_appends.lock().record(started.elapsed());
        }
        codes
    }
}

/// Ends the markings once each partition shows its last marker. If the store stops before that, they are never ended.
/// `last_markers` has `None` for a partition to which no marker was appended.
async fn end_markings(context: Arc<Context>, markings: Vec<Marking>, last_markers: Vec<Option<LastMarker>>) {
    let mut are_all_visible = true;
    for last in last_markers {
        are_all_visible &= match last {
            Some(LastMarker { partition, role, offset }) => {
                partition.acknowledged(role, offset).await.is_ok()
            }
            None => false,
        };
    }
    // In a store that still runs, a marker is missing only if its partition has rejected it or was deleted. That marker
    // will never come, so end the markings then too.
    if are_all_visible || context.check().is_ok() {
        markings.into_iter().for_each(Marking::end);
    }
}

struct LastMarker {
    partition: Partition,
    /// The partition's leadership at the time of the append.
    role: Role,
    offset: Offset,
}

/// The result of appending one partition's markers.
struct AppendedMarkers {
    partition: Partition,
    /// The partition's leadership at the time of the append.
    role: Role,
    results: Vec<Result<Offset, ProducerRejection>>,
}

impl AppendedMarkers {
    fn last(&self) -> Option<LastMarker> {
        let offset = *self.results.iter().flatten().max()?;
        Some(LastMarker { partition: self.partition.clone(), role: self.role, offset })
    }

    /// Waits until the marker with this index is acknowledged, and returns its error code.
    async fn code(&self, index: usize) -> i16 {
        match &self.results[index] {
            Ok(offset) => match self.partition.acknowledged(self.role, *offset).await {
                Ok(()) => kafka::NONE,
                Err(error) => error.error_code(),
            },
            Err(rejection) => rejection.error_code(),
        }
    }
}

/// Appends one partition's markers. The caller holds `roles`.
fn append_markers(partition: Partition, markers: &[MarkerRequest]) -> Result<AppendedMarkers> {
    let role = partition.role();
    let epoch = partition.check_writable()?;
    let now_ms = partition.0.context.now_ms();
    let appended = partition.check_write(partition.log().append_markers_unguarded(markers, epoch, now_ms))?;
    if let Some(ticket) = appended.ticket {
        // Call the user's `on_append` now, and raise the high watermark once the markers are durable.
        partition.call_on_append();
        partition.advance_after(ticket);
    }
    Ok(AppendedMarkers { partition, role, results: appended.results })
}
