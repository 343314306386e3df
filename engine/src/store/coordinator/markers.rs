//! The leader's side of WriteTxnMarkers: appends markers, and waits for their acknowledgements.
//!
//! A coordinator has one request in flight for each broker, so a request that waits for one partition delays the markers
//! of all others. A replicated store therefore answers REQUEST_TIMED_OUT after a short wait, and the coordinator repeats
//! the marker. The partition's [pending markers](crate::store::partition::pending_markers) let that repetition find the first copy.

use std::collections::{BTreeMap, HashSet};
use std::future::{pending, ready};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::format::batch::marker::MARKER_LEN;
use crate::format::error::kafka;
use crate::format::types::{Offset, TopicPartition};
use crate::log::producer_state::ProducerRejection;
use crate::log::{MarkerRequest, MarkersAppended};
use crate::log_dir::EndedTransaction;
use crate::runtime::durability::{Durability, Ticket};
use crate::store::context::context::Context;
use crate::store::error::Result;
use crate::store::partition::catalog::Catalog;
use crate::store::partition::moment::Marking;
use crate::store::partition::partition::{Partition, Role};
use crate::store::task::unless;

/// The longest time in ms for which a request waits for replication. It covers a follower's round trip of 100 ms, because a
/// repetition costs the coordinator a round trip of its own.
const REPLICATION_WAIT_MS: i64 = 115;
/// The same, just after a request has waited in vain. A marker can be delayed by that request and then by its own, and the two
/// together must stay below 200 ms.
const SECOND_WAIT_MS: i64 = 75;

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

/// A partition whose markers a future must [hand over](Partition::hand_over). It then hands over all, because they are
/// appended together.
pub(crate) fn partition_that_may_sync(
    catalog: &Catalog,
    transactions: &[EndedTransaction],
) -> Option<Partition> {
    let names = || transactions.iter().flat_map(|ended| &ended.partitions);
    // At worst, all markers are for one partition.
    let bytes = MARKER_LEN * names().count();
    let now_ms = catalog.context.now_ms();
    HashSet::<_>::from_iter(names())
        .into_iter()
        .filter_map(|name| catalog.partition(&name.topic, name.partition).ok())
        .find(|partition| partition.must_hand_over(bytes, now_ms))
}

/// Appends markers now, with one write per partition. After a [wait](wait_for_acknowledgements), the future returns an
/// error code for each partition of each transaction.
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
        let appended = partition.and_then(|partition| append_markers(partition, markers, started));
        appends.push((code_positions, appended));
    }
    sync_together(&context, appends.iter_mut().map(|(_, appended)| appended).collect());
    drop(roles);

    if !markings.is_empty() {
        // End the markings in a task of the store. The future below cannot do it, because the caller may drop that
        // future before the markers are visible.
        let last_markers = appends.iter().map(|(_, appended)| appended.as_ref().ok()?.last());
        context.executor.spawn(end_markings(Arc::clone(&context), markings, last_markers.collect()));
    }

    let mut codes: Vec<_> = transactions.iter().map(|ended| vec![0; ended.partitions.len()]).collect();
    // Without replicas, only a sync is awaited. It ends soon, or stops the store.
    let waits_since_ms = context.options.is_replicated.then(|| context.now_ms());
    async move {
        let appended = Vec::from_iter(appends.iter().filter_map(|(_, appended)| appended.as_ref().ok()));
        let limit = async {
            match waits_since_ms {
                Some(since_ms) => {
                    let is_second =
                        since_ms.abs_diff(context.marker_timeout_ms.load(Ordering::Relaxed)) < 200;
                    context
                        .sleep_on_clock(
                            since_ms,
                            if is_second { SECOND_WAIT_MS } else { REPLICATION_WAIT_MS },
                        )
                        .await;
                    context.marker_timeout_ms.store(context.now_ms(), Ordering::Relaxed);
                }
                None => pending().await,
            }
        };
        unless(wait_for_acknowledgements(appended), limit).await;

        // The metric times the oldest marker that this response acknowledges, from the request with its first copy.
        let mut oldest = None;
        for (code_positions, appended) in appends {
            for (index, CodePosition { transaction, partition }) in code_positions.into_iter().enumerate() {
                let code = match &appended {
                    Ok(appended) => appended.present_code(index).await,
                    Err(error) => error.error_code(),
                };
                if let (Ok(appended), kafka::NONE) = (&appended, code) {
                    let arrived = appended.remove_pending(index).unwrap_or(started);
                    oldest = Some(arrived.min(oldest.unwrap_or(started)));
                }
                codes[transaction][partition] = code;
            }
        }
        if let Some(oldest) = oldest {
            context.marker_appends.lock().record(oldest.elapsed());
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
    markers: Vec<MarkerRequest>,
    results: Vec<Result<Offset, ProducerRejection>>,
    /// `None` if nothing was appended, because each marker was a repeat or was rejected.
    ticket: Option<Ticket>,
}

impl AppendedMarkers {
    fn last(&self) -> Option<LastMarker> {
        let offset = *self.results.iter().flatten().max()?;
        Some(LastMarker { partition: self.partition.clone(), role: self.role, offset })
    }

    /// The error code of the marker with this index, as it stands now.
    async fn present_code(&self, index: usize) -> i16 {
        let offset = match &self.results[index] {
            Ok(offset) => *offset,
            Err(rejection) => return rejection.error_code(),
        };

        let mut code = kafka::REQUEST_TIMED_OUT;
        let acknowledgement = async {
            let acknowledged = self.partition.acknowledged(self.role, offset).await;
            code = acknowledged.err().map_or(kafka::NONE, |error| error.error_code());
        };
        // This polls the acknowledgement once.
        unless(acknowledgement, ready(())).await;
        code
    }

    /// Forgets the pending marker with this index, and returns when the request with its first copy arrived.
    fn remove_pending(&self, index: usize) -> Option<Instant> {
        let offset = *self.results[index].as_ref().ok()?;
        self.partition.0.pending_markers.lock().remove(self.markers[index].marker.producer_id, offset)
    }
}

/// Waits until a request's new markers are acknowledged or have failed. A request without new markers waits for its
/// repeats, so that no coordinator can spin on a stalled partition. Otherwise the repeats delay nothing.
async fn wait_for_acknowledgements(appends: Vec<&AppendedMarkers>) {
    let has_new = appends.iter().any(|appended| appended.ticket.is_some());
    for appended in appends {
        let is_awaited = appended.ticket.is_some() || !has_new;
        if is_awaited && let Some(LastMarker { partition, role, offset }) = appended.last() {
            // An error lasts, so `present_code` finds it again.
            let _ = partition.acknowledged(role, offset).await;
        }
    }
}

/// Appends one partition's markers, and leaves their sync to [`sync_together`] or group commit. The caller holds `roles`.
fn append_markers(
    partition: Partition,
    markers: Vec<MarkerRequest>,
    arrived: Instant,
) -> Result<AppendedMarkers> {
    let context = &partition.0.context;
    let role = partition.role();
    let epoch = partition.check_writable()?;
    let now_ms = context.now_ms();
    let log = partition.log();
    let write = |markers: &[MarkerRequest]| {
        partition.check_write(log.write_markers_unguarded(markers, epoch, now_ms))
    };

    let MarkersAppended { results, ticket } = if context.options.is_replicated {
        partition.0.pending_markers.lock().append_new(log, &markers, arrived, write)?
    } else {
        write(&markers)?
    };
    if let Some(ticket) = &ticket {
        // Call the user's `on_append` now, and raise the high watermark once the markers are durable.
        partition.call_on_append();
        partition.advance_after(ticket.clone());
    }
    Ok(AppendedMarkers { partition, role, markers, results, ticket })
}

/// Syncs the markers, or flushes their journal, in the modes that leave that to the appending thread. The writes of all logs
/// start first, so that the syncs overlap.
fn sync_together(context: &Context, appends: Vec<&mut Result<AppendedMarkers>>) {
    // With a journal, one sync covers all logs.
    if context.options.durability == Durability::EachAppend && context.journal.is_none() && appends.len() > 1
    {
        for appended in appends.iter().filter_map(|appended| appended.as_ref().ok()) {
            appended.partition.log().start_writeback();
        }
    }
    for appended in appends {
        if let Ok(AppendedMarkers { partition, ticket: Some(ticket), .. }) = &*appended
            && let Err(error) = partition.check_write(partition.log().sync_each_append(ticket))
        {
            *appended = Err(error);
        }
    }
}
