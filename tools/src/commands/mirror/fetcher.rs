//! Fetches the partitions of one leader for a mirror, over one connection, for one round of about a second.
//!
//! A [`PartitionCopy`] is the mirror's local copy of a partition. The variables named `replica` hold such copies, and
//! never a broker's replica. A copy is fetched only from the partition's leader, because a follower's high watermark
//! lags, and each broker compacts its log independently.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_for_leader_epoch_request::{
    OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use kafka_protocol::messages::{
    FetchRequest, FetchResponse, ListOffsetsRequest, OffsetForLeaderEpochRequest,
};
use kafka_protocol::protocol::Request;
use parking_lot::Mutex;
use redrive::internals::ColdSort;
use redrive::types::Offset;

use super::gaps::Compaction;
use super::replica::{FetchContext, PartitionCopy};
use crate::cluster::{Broker, Client, ClusterError, topic_name};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::text::now_ms;
use crate::progress::Bar;

const ROUND: Duration = Duration::from_secs(1);
pub(super) const FETCH_BYTES_MAX: u64 = 4 << 20;
const FETCH_BYTES_MIN: u64 = 1 << 10;
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The pause after a fetch that reached the end of every partition. Without it, each commit would cost a request.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);
/// The only version that has both divergence detection (KIP-595) and topic names.
const FETCH_VERSION: i16 = 12;
/// The first version with topic ids (KIP-516). With an id, a topic that was created again cannot be mistaken for the
/// old one.
const TOPIC_ID_FETCH_VERSION: i16 = 13;
/// The last version that a leader must serve itself, instead of naming a preferred read replica (KIP-392).
const LEADER_FETCH_VERSION: i16 = 10;
/// The special timestamps of ListOffsets.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
/// The first version of ListOffsets with [`EARLIEST_LOCAL`] (KIP-405).
const EARLIEST_LOCAL_VERSION: i16 = 8;

/// The state that the threads of all leaders share.
pub(super) struct Fetcher<'a> {
    pub(super) client: &'a Client,
    pub(super) follow: bool,
    /// The compaction settings of each topic.
    pub(super) compaction: BTreeMap<String, Compaction>,
    /// The start of the run, as Unix time in ms.
    pub(super) started_ms: i64,
    /// In bytes per second.
    pub(super) max_rate: Option<NonZero<u64>>,
    /// The earliest time for the next fetch under the rate limit. Each response moves it on by its size divided by the
    /// rate.
    pub(super) next_fetch: Mutex<Instant>,
    /// The size of a fetch. It shrinks under a quota, because a broker discards a response that would exceed the quota.
    pub(super) fetch_bytes: AtomicU64,
    /// Whether a leader has named a preferred read replica.
    pub(super) is_redirected: AtomicBool,
    pub(super) bar: Bar,
}

impl Fetcher<'_> {
    /// Whether a copy still has to be fetched.
    pub(super) fn needs(&self, replica: &PartitionCopy) -> bool {
        replica.is_wanted && (self.follow || !replica.has_caught_up)
    }

    /// Fetches each topic in turn, until the round is over, or each copy has finished or failed.
    pub(super) fn round(
        &self,
        broker: &mut Broker<'_>,
        mut topics: Vec<Vec<&mut PartitionCopy>>,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        // A quota can end a round early. Start with the topic that has been held back longest, or it could time out
        // while the others advance.
        topics.cold_sort_by_key(|replicas| {
            let failing_for = replicas
                .iter()
                .filter_map(|replica| replica.failing.as_ref().map(|(since, _)| started - *since));
            (Reverse(failing_for.max()), replicas.iter().map(|replica| lag_order(replica)).min())
        });

        while !topics.is_empty() && started.elapsed() < ROUND {
            // The topics divide the wait for new records among them. No topic waits while another has a backlog.
            let is_following = topics.iter().flatten().all(|replica| replica.has_caught_up);
            let wait_share = if is_following { 1.0 / topics.len() as f64 } else { 0.0 };
            for topic in &mut topics {
                // Sleep for one round at most, so that a long throttle time does not keep the main thread from warning
                // or timing out.
                self.client.sleep(broker.throttle_left().min(ROUND));
                if !broker.throttle_left().is_zero() || self.client.cancel.is_cancelled() {
                    return Ok(());
                }
                let replicas = topic.iter_mut().map(|replica| &mut **replica).collect();
                self.turn(broker, replicas, wait_share)?;
                // Stop if the broker has failed, because each further topic would cost a timeout.
                if !broker.is_connected() {
                    return Ok(());
                }
                topic.retain(|replica| {
                    self.needs(replica) && replica.invalid.is_none() && replica.failing.is_none()
                });
            }
            topics.retain(|replicas| !replicas.is_empty());
        }
        Ok(())
    }

    /// Sends one Fetch for the copies of one topic's partitions, after the requests that must precede it.
    fn turn(
        &self,
        broker: &mut Broker<'_>,
        mut replicas: Vec<&mut PartitionCopy>,
        wait_share: f64,
    ) -> Result<(), Failure> {
        // Find the offset at which each copy starts, and its *target*, the high watermark that it must reach.
        if replicas.iter().any(|replica| replica.target.is_none()) {
            list_offsets(broker, &mut replicas, EARLIEST, |replica, offset| {
                replica.set_log_start(Offset(offset))
            })?;
            // A new leader's high watermark may lag. Unlike Fetch, ListOffsets fails until it has caught up (KIP-207).
            let sent_ms = now_ms();
            list_offsets(broker, &mut replicas, LATEST, |replica, offset| {
                replica.target.get_or_insert((offset, sent_ms));
                Ok(())
            })?;
        }

        let version = if self.is_redirected.load(Relaxed) { LEADER_FETCH_VERSION } else { FETCH_VERSION };
        // This older version of Fetch does not detect divergence by itself.
        if version == LEADER_FETCH_VERSION {
            check_divergence(broker, &mut replicas)?;
        }
        if replicas.is_empty() {
            return Ok(());
        }

        // The broker fills the response in request order, so put the copy that lags most first.
        replicas.cold_sort_by_key(|replica| lag_order(replica));
        self.fetch(broker, &mut replicas, version, wait_share)
    }

    /// Sends one Fetch, and applies its response. `wait_share` is this topic's share of the time to wait for new
    /// records.
    fn fetch(
        &self,
        broker: &mut Broker<'_>,
        replicas: &mut [&mut PartitionCopy],
        version: i16,
        wait_share: f64,
    ) -> Result<(), Failure> {
        let sent = Instant::now();
        let sent_ms = now_ms();
        let prefers_id = version == FETCH_VERSION && replicas[0].topic_id.is_some();
        let newest = if prefers_id { TOPIC_ID_FETCH_VERSION } else { version };
        let response = call(broker, replicas, &self.request(replicas, version, wait_share), version..=newest);
        let response = match response.and_then(|found| ClusterError::check(found.error_code).map(|()| found))
        {
            Ok(response) => response,
            Err(error) => return fail_all(replicas, &error),
        };

        broker.throttle(response.throttle_time_ms);
        let is_throttled = response.throttle_time_ms > 0;
        self.adapt_fetch_size(is_throttled);
        if partitions(&response).any(|data| data.preferred_read_replica.0 >= 0) {
            self.is_redirected.store(true, Relaxed);
            return Ok(());
        }

        let has_topic_id = response.responses.first().is_some_and(|topic| !topic.topic_id.is_nil());
        let compaction = self.compaction.get(replicas[0].topic()).copied().unwrap_or_default();
        let mut bytes = 0;
        let mut has_advanced = false;
        let mut is_at_end = true;
        for replica in &mut *replicas {
            let Some(data) =
                partitions(&response).find(|data| data.partition_index == replica.state.partition)
            else {
                replica.fail(if is_throttled { throttled(replica) } else { omitted() })?;
                continue;
            };
            // `bytes` counts the records of this partition and of all earlier ones in the response. If an earlier one
            // has records, the size limit may be why this one has none. If none has, the limit is not the reason,
            // because a broker returns the first batch that it finds even if that exceeds the limit (KIP-74).
            bytes += data.records.as_ref().map_or(0, |records| records.len() as u64);
            let is_behind = data.error_code == 0 && replica.log.log_end_offset().0 < data.high_watermark;
            if is_throttled && is_behind && bytes == 0 {
                replica.fail(throttled(replica))?;
                continue;
            }
            let is_empty = bytes == 0;
            let ends_in_gap = is_empty && is_behind && has_compacted_tail(broker, replica, compaction)?;
            let context = FetchContext {
                sent_ms,
                compaction,
                started_ms: self.started_ms,
                is_empty,
                ends_in_gap,
                has_topic_id,
            };
            let before = replica.fetched_bytes;
            replica.apply(data, &context)?;
            has_advanced |= replica.fetched_bytes > before || replica.invalid.is_some();
            is_at_end &= replica.log.log_end_offset().0 >= data.high_watermark;
        }

        if bytes > 0 && !has_advanced {
            let address = broker.address();
            return Err(Failure::Input(format!(
                "{address} sent no complete batch; run `redrive verify` on that broker"
            )));
        }

        self.bar.add_bytes(bytes);
        let pause = if self.follow && (is_at_end || bytes == 0) {
            FOLLOW_PAUSE.mul_f64(wait_share)
        } else {
            Duration::ZERO
        };
        self.client.sleep(self.rate_delay(sent, bytes).max(pause));
        Ok(())
    }

    fn adapt_fetch_size(&self, is_throttled: bool) {
        // Another thread's update may be lost, which only delays the adaptation.
        let bytes = self.fetch_bytes.load(Relaxed);
        let bytes = if is_throttled { bytes / 4 } else { bytes + bytes / 4 };
        self.fetch_bytes.store(bytes.clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX), Relaxed);
    }

    fn request(&self, replicas: &[&mut PartitionCopy], version: i16, wait_share: f64) -> FetchRequest {
        let size = self.fetch_bytes.load(Relaxed);
        let max_bytes = self.max_rate.map_or(size, |rate| (rate.get() / 10).clamp(1, size)) as i32;
        let waits = wait_share > 0.0 && replicas.iter().all(|replica| replica.failing.is_none());
        // A fetch that does not wait for new records still needs a wait time. Older brokers also use that time as the
        // timeout of a read from tiered storage.
        let max_wait =
            FETCH_WAIT.min(self.client.request_timeout / 2).mul_f64(if waits { wait_share } else { 1.0 });

        let partitions = replicas.iter().map(|replica| {
            let last_epoch = replica.log.leader_epochs().latest_epoch().filter(|_| version == FETCH_VERSION);
            FetchPartition::default()
                .with_partition(replica.state.partition)
                .with_current_leader_epoch(replica.leader_epoch)
                .with_fetch_offset(replica.log.log_end_offset().0)
                .with_last_fetched_epoch(last_epoch.unwrap_or(-1))
                .with_partition_max_bytes(max_bytes)
        });

        // Set both the name and the id. Each version sends only one of them.
        let mut topic = FetchTopic::default().with_topic(topic_name(replicas[0].topic()));
        if let Some(id) = replicas[0].topic_id {
            topic.topic_id = uuid::Uuid::from_bytes(id.0);
        }
        FetchRequest::default()
            .with_max_wait_ms(max_wait.as_millis() as i32)
            // 1 makes the broker wait for a record, and 0 makes it answer at once.
            .with_min_bytes(waits.into())
            .with_max_bytes(max_bytes)
            .with_topics(vec![topic.with_partitions(partitions.collect())])
    }

    /// How long to pause after receiving `bytes`, to stay below `--max-rate`.
    fn rate_delay(&self, sent: Instant, bytes: u64) -> Duration {
        let Some(rate) = self.max_rate else { return Duration::ZERO };
        let mut next = self.next_fetch.lock();
        *next = sent.max(*next) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
        next.saturating_duration_since(Instant::now())
    }
}

/// A sort key that puts the copy that lags most first.
fn lag_order(replica: &PartitionCopy) -> (bool, i64) {
    (replica.has_caught_up, replica.state.as_of_ms)
}

fn partitions(response: &FetchResponse) -> impl Iterator<Item = &PartitionData> {
    response.responses.iter().take(1).flat_map(|topic| &topic.partitions)
}

/// Whether the cleaner has removed every record from the end of the copy to the high watermark.
///
/// An empty response does not prove that, because a slow or throttled read from tiered storage is empty too. So the
/// leader must also report that its newest record is before the end of the copy (KIP-734). That check has two limits:
/// it sees only local segments, and it finds the newest record by timestamp, so it misses later records with older
/// timestamps.
fn has_compacted_tail(
    broker: &mut Broker<'_>,
    replica: &mut PartitionCopy,
    compaction: Compaction,
) -> Result<bool, Failure> {
    let position = replica.log.log_end_offset().0;
    let is_local =
        match broker.supports::<ListOffsetsRequest>(EARLIEST_LOCAL_VERSION..=EARLIEST_LOCAL_VERSION) {
            Ok(true) => list_offset(broker, replica, EARLIEST_LOCAL)?.is_some_and(|start| start <= position),
            // Kafka does not tier compacted topics.
            Ok(false) => compaction.is_enabled || Coordinator::of_topic(replica.topic()).is_some(),
            Err(_) => false,
        };
    Ok(is_local && list_offset(broker, replica, MAX_TIMESTAMP)?.is_some_and(|newest| newest < position))
}

/// Returns the leader's offset for `timestamp` in one partition, or `None` if the request fails.
fn list_offset(
    broker: &mut Broker<'_>,
    replica: &mut PartitionCopy,
    timestamp: i64,
) -> Result<Option<i64>, Failure> {
    let mut found = None;
    list_offsets(broker, &mut vec![replica], timestamp, |_, offset| {
        found = Some(offset);
        Ok(())
    })?;
    Ok(found)
}

/// Tests whether the user may read a coordinator's topic, and returns the error code of a minimal Fetch.
pub(super) fn test_read(broker: &mut Broker<'_>, of: Coordinator) -> Result<i16, ClusterError> {
    let partition = FetchPartition::default().with_partition_max_bytes(1);
    let topic = FetchTopic::default().with_topic(topic_name(of.topic())).with_partitions(vec![partition]);
    let request = FetchRequest::default().with_max_bytes(1).with_topics(vec![topic]);
    let response = broker.call(&request, FETCH_VERSION..=FETCH_VERSION)?;
    broker.throttle(response.throttle_time_ms);
    Ok(partitions(&response).next().map_or(response.error_code, |data| data.error_code))
}

/// Compares each copy with the leader's log, once per leader epoch (KIP-320). Removes the copies that fail or diverge
/// from `replicas`.
fn check_divergence(broker: &mut Broker<'_>, replicas: &mut Vec<&mut PartitionCopy>) -> Result<(), Failure> {
    // Returns the latest epoch in a copy that still needs the check. It returns `None` if the copy has no epoch, or has
    // already been checked in the leader's current epoch.
    let unchecked = |replica: &PartitionCopy| {
        replica
            .log
            .leader_epochs()
            .latest_epoch()
            .filter(|_| replica.checked_epoch != Some(replica.leader_epoch))
    };
    let partitions = replicas.iter().filter_map(|replica| {
        let partition = OffsetForLeaderPartition::default().with_leader_epoch(unchecked(replica)?);
        Some(
            partition.with_partition(replica.state.partition).with_current_leader_epoch(replica.leader_epoch),
        )
    });
    let partitions: Vec<_> = partitions.collect();
    if partitions.is_empty() {
        return Ok(());
    }

    let topic = OffsetForLeaderTopic::default()
        .with_topic(topic_name(replicas[0].topic()))
        .with_partitions(partitions);
    let request =
        OffsetForLeaderEpochRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]);
    let response =
        call(broker, replicas, &request, 3..=4).inspect(|found| broker.throttle(found.throttle_time_ms));

    for replica in std::mem::take(replicas) {
        if let Some(last_epoch) = unchecked(replica) {
            let end = response.as_ref().map_err(Clone::clone).and_then(|response| {
                let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
                let found = partitions
                    .find(|found| found.partition == replica.state.partition)
                    .ok_or_else(omitted)?;
                ClusterError::check(found.error_code).map(|()| found)
            });
            match end {
                Ok(end)
                    if end.leader_epoch < last_epoch || end.end_offset < replica.log.log_end_offset().0 =>
                {
                    replica.diverge();
                    continue;
                }
                Ok(_) => {}
                Err(error) => {
                    replica.fail(error)?;
                    continue;
                }
            }
        }
        replica.checked_epoch = Some(replica.leader_epoch);
        replicas.push(replica);
    }
    Ok(())
}

/// Sends ListOffsets, and calls `apply` with each copy and the leader's offset for `timestamp`. Removes the copies that
/// fail or become invalid from `replicas`.
fn list_offsets(
    broker: &mut Broker<'_>,
    replicas: &mut Vec<&mut PartitionCopy>,
    timestamp: i64,
    mut apply: impl FnMut(&mut PartitionCopy, i64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if replicas.is_empty() {
        return Ok(());
    }
    let partitions = replicas.iter().map(|replica| {
        ListOffsetsPartition::default()
            .with_partition_index(replica.state.partition)
            .with_current_leader_epoch(replica.leader_epoch)
            .with_timestamp(timestamp)
    });
    let topic = ListOffsetsTopic::default()
        .with_name(topic_name(replicas[0].topic()))
        .with_partitions(partitions.collect());
    let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]);

    let versions = match timestamp {
        EARLIEST_LOCAL => EARLIEST_LOCAL_VERSION..=EARLIEST_LOCAL_VERSION,
        MAX_TIMESTAMP => 7..=7,
        _ => 4..=7,
    };
    let response =
        call(broker, replicas, &request, versions).inspect(|found| broker.throttle(found.throttle_time_ms));

    for replica in std::mem::take(replicas) {
        let offset = response.as_ref().map_err(Clone::clone).and_then(|response| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let found = partitions
                .find(|found| found.partition_index == replica.state.partition)
                .ok_or_else(omitted)?;
            ClusterError::check(found.error_code)?;
            // A negative offset is valid only for `MAX_TIMESTAMP`, where it means that the log has no records.
            if found.offset < 0 && timestamp != MAX_TIMESTAMP { Err(omitted()) } else { Ok(found.offset) }
        });
        match offset {
            Ok(offset) => {
                apply(replica, offset)?;
                // Put the copy back into the list, unless `apply` has made it invalid.
                replicas.extend(replica.invalid.is_none().then_some(replica));
            }
            Err(error) => replica.fail(error)?,
        }
    }
    Ok(())
}

/// Sends a request to the leader of `replicas`, which is not empty.
fn call<R: Request>(
    broker: &mut Broker<'_>,
    replicas: &[&mut PartitionCopy],
    request: &R,
    versions: RangeInclusive<i16>,
) -> Result<R::Response, ClusterError> {
    broker.call(request, versions).map_err(|error| error.advertised_by(replicas[0].state.leader))
}

fn fail_all(replicas: &mut [&mut PartitionCopy], error: &ClusterError) -> Result<(), Failure> {
    replicas.iter_mut().try_for_each(|replica| replica.fail(error.clone()))
}

fn throttled(replica: &PartitionCopy) -> ClusterError {
    ClusterError::Retriable(format!(
        "broker {} throttles the fetch at offset {}, and never sends a batch that exceeds the quota of about 10 s; raise \
         the client's consumer_byte_rate or request_percentage",
        replica.state.leader,
        replica.log.log_end_offset()
    ))
}

fn omitted() -> ClusterError {
    ClusterError::Retriable("the leader's response omits the partition".to_owned())
}
