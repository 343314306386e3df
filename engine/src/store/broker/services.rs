//! Connects the transaction coordinator to a store's partitions.
//!
//! The coordinator needs several *services* from its host. This file supplies the store's own: producer ids from a
//! file, markers that are appended to the local partitions, and the handling of the coordinator's events.

use std::collections::BTreeMap;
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

/// The number of broker ids under which the store receives markers. The coordinator keeps one marker request in flight
/// per broker id. Rotating through several ids lets new markers join the next sync instead of waiting for the previous
/// request.
const MARKER_CHANNELS: u32 = 8;
pub(crate) const PRODUCER_IDS: &str = "redrive-producer-ids";

/// Reads the file of producer ids.
pub(crate) fn producer_id_file(options: &StoreOptions, directory: &Path) -> Result<ProducerIdFile, Error> {
    // The first id if there is no file. It is far above the ids of a Kafka controller, which counts from 0. It grows
    // with the clock, so it is also above the ids that a lost file had handed out.
    let first = ProducerId((options.clock.now_ms().clamp(0, 1 << 50) << 10).max(OWN_IDS_FROM));
    ProducerIdFile::open(Arc::clone(&options.storage), &directory.join(PRODUCER_IDS), first)
}

/// Builds the coordinator's services. The ids below `next_producer_id` are in use, whatever the file of producer ids says.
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
            Arc::new(LocalProducerIds(file, Arc::clone(context)))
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

struct LocalProducerIds(ProducerIdFile, Arc<Context>);

impl ProducerIds for LocalProducerIds {
    fn next(&self) -> Option<ProducerId> {
        let id = self.0.try_next().unwrap_or_else(|error| {
            if !error.is_transient() {
                self.1.stopped.set(error.into());
            }
            None
        })?;
        if let Some(journal) = &self.1.journal {
            journal.note_producer_id(ProducerId(id.0.saturating_add(1)));
        }
        Some(id)
    }
}

/// Writes the coordinator's markers to this store's partitions, and receives the coordinator's events.
struct LocalServices {
    catalog: Arc<Catalog>,
    /// The marker requests so far, which selects the next channel.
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
    // After the coordinator appends, let the `Partition` raise the high watermark. Only it may do so, because it may
    // have become a follower that is truncating the log.
    let appended = Box::new(move |log: &Log| {
        if (log.high_watermark() < log.log_end_offset() || log.is_poisoned())
            && let Ok(partition) = catalog.partition(TRANSACTION_STATE_TOPIC, log.topic_partition().partition)
        {
            partition.announce();
            partition.advance();
        }
    });
    Owner { appended, serve, load }
}

impl CoordinatorObserver for LocalServices {
    fn served(&self, partition: i32, epoch: i32) {
        if let Ok(served) = self.catalog.partition(TRANSACTION_STATE_TOPIC, partition) {
            // Requests may be waiting for the load, and its ids may time out or expire.
            served.notify();
            served.follow_soon();
        }
        self.catalog.context.options.observer.served(partition, epoch);
    }

    fn refused(&self, partition: i32, error: &Error) {
        let context = &self.catalog.context;
        // Stop the store, because no other broker will write the markers that its commits are waiting for.
        if !context.options.keeps_open_transactions && matches!(error, Error::Corrupt(_)) {
            context.stopped.set(StoreError::Unavailable(error.to_string()));
        }
        context.has_refused.store(true, Ordering::Release);
        self.catalog.partitions().iter().for_each(Partition::notify);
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
            Ok(partition) if partition.is_state() => PartitionLeader::Broker(0),
            Ok(_) => {
                PartitionLeader::Broker((self.requests.load(Ordering::Relaxed) % MARKER_CHANNELS) as i32)
            }
        }
    }

    fn send(&self, _: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let written = write_markers(&self.catalog, transactions);
        self.catalog.context.executor.spawn(async move { response.answer(written.await) });
    }
}

/// Appends markers now, with one write per partition. The future returns their error codes once they are acknowledged.
pub(crate) fn write_markers(
    catalog: &Catalog,
    transactions: &[EndedTransaction],
) -> impl Future<Output = Vec<Vec<i16>>> + use<> {
    let context = Arc::clone(&catalog.context);
    let started = Instant::now();

    // Group the markers by partition. A cell is the row and column of a marker's code in the result.
    let mut by_partition: BTreeMap<_, (Vec<_>, Vec<_>)> = BTreeMap::new();
    for (row, ended) in transactions.iter().enumerate() {
        for (column, name) in ended.partitions.iter().enumerate() {
            let (cells, markers) = by_partition.entry(name).or_default();
            cells.push((row, column));
            markers
                .push(MarkerRequest { marker: ended.marker, transaction_version: ended.transaction_version });
        }
    }

    // Hold the `roles` lock once for all partitions. A snapshot that takes it exclusively then finds all of a
    // transaction's markers or none.
    let roles = context.check_process().is_ok().then(|| context.roles.read());
    let partitions =
        Vec::from_iter(by_partition.keys().map(|name| catalog.partition(&name.topic, name.partition)));
    // A *marking* tells readers that a transaction's markers may so far be visible in only some of its partitions.
    let markings =
        if context.orders_commits() { Marking::begin(partitions.iter().flatten()) } else { Vec::new() };
    let mut appends = Vec::with_capacity(partitions.len());
    for (partition, (cells, markers)) in partitions.into_iter().zip(by_partition.into_values()) {
        appends.push((cells, partition.and_then(|partition| append_markers(partition, &markers))));
    }
    drop(roles);

    if !markings.is_empty() {
        // The markings end on the store's thread, because the caller may drop the future while the markers become visible.
        let last_markers = appends.iter().map(|(_, appended)| appended.as_ref().ok()?.last());
        context.executor.spawn(end_markings(Arc::clone(&context), markings, last_markers.collect()));
    }

    let mut codes: Vec<_> = transactions.iter().map(|ended| vec![0; ended.partitions.len()]).collect();
    async move {
        for (cells, appended) in appends {
            for (index, (row, column)) in cells.into_iter().enumerate() {
                codes[row][column] = match &appended {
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
    // In a store that still runs, a marker is missing only if its partition has rejected it or was deleted.
    if are_all_visible || context.check().is_ok() {
        markings.into_iter().for_each(Marking::end);
    }
}

struct LastMarker {
    partition: Partition,
    role: Role,
    offset: Offset,
}

struct AppendedMarkers {
    partition: Partition,
    role: Role,
    results: Vec<Result<Offset, ProducerRejection>>,
}

impl AppendedMarkers {
    fn last(&self) -> Option<LastMarker> {
        let offset = *self.results.iter().flatten().max()?;
        Some(LastMarker { partition: self.partition.clone(), role: self.role, offset })
    }

    async fn code(&self, index: usize) -> i16 {
        match &self.results[index] {
            Ok(offset) => self
                .partition
                .acknowledged(self.role, *offset)
                .await
                .as_ref()
                .err()
                .map_or(kafka::NONE, StoreError::error_code),
            Err(rejection) => rejection.error_code(),
        }
    }
}

/// Appends one partition's markers. The caller holds `roles`.
fn append_markers(partition: Partition, markers: &[MarkerRequest]) -> Result<AppendedMarkers> {
    let role = partition.role();
    let epoch = partition.check_writable()?;
    let appended = partition.watch(partition.log().append_markers_unguarded(
        markers,
        epoch,
        partition.0.context.now_ms(),
    ))?;
    if let Some(ticket) = appended.ticket {
        partition.announce();
        partition.advance_after(ticket);
    }
    Ok(AppendedMarkers { partition, role, results: appended.results })
}
