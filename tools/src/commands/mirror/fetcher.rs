//! Fetches the partitions of one leader and topic.
//!
//! Followers are never read: their high watermarks lag, and each replica is compacted independently.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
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

use super::replica::{FetchContext, Replica};
use crate::cluster::{Broker, Client, ClusterError, topic_name};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::output::text::now_ms;
use crate::progress::Bar;

const ROUND: Duration = Duration::from_secs(1);
const FETCH_BYTES: u64 = 4 << 20;
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The pause after a fetch that reached the end of every partition. Without it, each commit would cost a request.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);
/// The only version that has both divergence detection (KIP-595) and topic names.
const FETCH_VERSION: i16 = 12;
/// The first version with topic ids (KIP-516), so that a topic that was created again cannot pass for the old one.
const TOPIC_ID_FETCH_VERSION: i16 = 13;
/// The last version that a leader must serve itself, instead of naming a preferred read replica (KIP-392).
const LEADER_FETCH_VERSION: i16 = 10;
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
pub(super) const DEFAULT_DELETE_RETENTION_MS: i64 = 86_400_000;

/// The state that the threads of all leaders share.
pub(super) struct Fetcher<'a> {
    pub(super) client: &'a Client,
    pub(super) follow: bool,
    /// By topic, where it is known.
    pub(super) delete_retention_ms: BTreeMap<String, i64>,
    /// The start of the run, as Unix time in ms.
    pub(super) started_ms: i64,
    /// In bytes per second.
    pub(super) max_rate: Option<NonZero<u64>>,
    /// The time by which the rate limit allows all bytes received so far.
    pub(super) next_fetch: Mutex<Instant>,
    /// Whether a leader has named a preferred read replica.
    pub(super) is_redirected: AtomicBool,
    pub(super) bar: Bar,
}

impl Fetcher<'_> {
    pub(super) fn needs(&self, replica: &Replica) -> bool {
        replica.is_wanted && (self.follow || !replica.has_caught_up)
    }

    /// Fetches until the round is over, or each replica has finished or failed.
    pub(super) fn round(
        &self,
        broker: &mut Broker<'_>,
        mut replicas: Vec<&mut Replica>,
    ) -> Result<(), Failure> {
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
        let started = Instant::now();
        while started.elapsed() < ROUND && !self.client.cancel.is_cancelled() {
            let version = if self.is_redirected.load(Relaxed) { LEADER_FETCH_VERSION } else { FETCH_VERSION };
            if version == LEADER_FETCH_VERSION {
                check_divergence(broker, &mut replicas)?;
            }
            if replicas.is_empty() {
                break;
            }
            // The broker fills the response in request order, so the copy that lags most is first.
            replicas.cold_sort_by_key(|replica| (replica.has_caught_up, replica.state.as_of_ms));
            self.fetch(broker, &mut replicas, version)?;
            replicas.retain(|replica| {
                self.needs(replica) && replica.invalid.is_none() && replica.failing.is_none()
            });
        }
        Ok(())
    }

    fn fetch(
        &self,
        broker: &mut Broker<'_>,
        replicas: &mut [&mut Replica],
        version: i16,
    ) -> Result<(), Failure> {
        let (sent, sent_ms) = (Instant::now(), now_ms());
        let prefers_id = version == FETCH_VERSION && replicas[0].topic_id.is_some();
        let newest = if prefers_id { TOPIC_ID_FETCH_VERSION } else { version };
        let response = call(broker, replicas, &self.request(replicas, version), version..=newest);
        let response = match response.and_then(|found| ClusterError::check(found.error_code).map(|()| found))
        {
            Ok(response) => response,
            Err(error) => return fail_all(replicas, &error),
        };
        broker.throttle(response.throttle_time_ms);
        if partitions(&response).any(|data| data.preferred_read_replica.0 >= 0) {
            self.is_redirected.store(true, Relaxed);
            return Ok(());
        }
        let has_topic_id = response.responses.first().is_some_and(|topic| !topic.topic_id.is_nil());
        let delete_retention_ms = self.delete_retention_ms.get(replicas[0].topic()).copied();
        // The coordinators' topics nearly always have the default. Users often shorten it for their own.
        let is_guessed =
            delete_retention_ms.is_none() && Coordinator::of_topic(replicas[0].topic()).is_none();
        let (mut bytes, mut has_advanced, mut is_at_end) = (0, false, true);
        for replica in &mut *replicas {
            let Some(data) =
                partitions(&response).find(|data| data.partition_index == replica.state.partition)
            else {
                if response.throttle_time_ms <= 0 {
                    replica.fail(omitted())?;
                }
                continue;
            };
            // A broker returns the first batch that it finds even if that exceeds the size limits (KIP-74).
            bytes += data.records.as_ref().map_or(0, |records| records.len() as u64);
            let is_empty = bytes == 0 && response.throttle_time_ms <= 0;
            let ends_in_gap = is_empty && has_compacted_tail(broker, replica, data)?;
            let context = FetchContext {
                sent_ms,
                delete_retention_ms: delete_retention_ms.unwrap_or(DEFAULT_DELETE_RETENTION_MS),
                guessed_since_ms: is_guessed.then_some(self.started_ms),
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
        let pause = if self.follow && (is_at_end || bytes == 0) { FOLLOW_PAUSE } else { Duration::ZERO };
        self.client.sleep(self.rate_delay(sent, bytes).max(pause));
        Ok(())
    }

    fn request(&self, replicas: &[&mut Replica], version: i16) -> FetchRequest {
        let max_bytes =
            self.max_rate.map_or(FETCH_BYTES, |rate| (rate.get() / 10).clamp(1, FETCH_BYTES)) as i32;
        let partitions = replicas.iter().map(|replica| {
            let last_epoch = replica.log.leader_epochs().latest_epoch().filter(|_| version == FETCH_VERSION);
            FetchPartition::default()
                .with_partition(replica.state.partition)
                .with_current_leader_epoch(replica.leader_epoch)
                .with_fetch_offset(replica.log.log_end_offset().0)
                .with_last_fetched_epoch(last_epoch.unwrap_or(-1))
                .with_partition_max_bytes(max_bytes)
        });
        // Each version sends either the name or the id.
        let mut topic = FetchTopic::default().with_topic(topic_name(replicas[0].topic()));
        if let Some(id) = replicas[0].topic_id {
            topic.topic_id = uuid::Uuid::from_bytes(id.0);
        }
        FetchRequest::default()
            .with_max_wait_ms(FETCH_WAIT.min(self.client.request_timeout / 2).as_millis() as i32)
            .with_min_bytes(replicas.iter().all(|replica| replica.has_caught_up).into())
            .with_max_bytes(max_bytes)
            .with_topics(vec![topic.with_partitions(partitions.collect())])
    }

    fn rate_delay(&self, sent: Instant, bytes: u64) -> Duration {
        let Some(rate) = self.max_rate else { return Duration::ZERO };
        let mut next = self.next_fetch.lock();
        *next = sent.max(*next) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
        next.saturating_duration_since(Instant::now())
    }
}

fn partitions(response: &FetchResponse) -> impl Iterator<Item = &PartitionData> {
    response.responses.iter().take(1).flat_map(|topic| &topic.partitions)
}

/// Whether the cleaner has removed every record from the end of the copy to the high watermark.
///
/// An empty response does not prove that, so the leader must also report no newer record (KIP-734). That
/// check goes by timestamp, so it cannot see records with older timestamps than earlier ones.
fn has_compacted_tail(
    broker: &mut Broker<'_>,
    replica: &mut Replica,
    data: &PartitionData,
) -> Result<bool, Failure> {
    let (position, mut is_compacted) = (replica.log.log_end_offset().0, false);
    if data.error_code == 0 && position < data.high_watermark {
        list_offsets(broker, &mut vec![replica], MAX_TIMESTAMP, |_, newest| {
            is_compacted = newest < position;
            Ok(())
        })?;
    }
    Ok(is_compacted)
}

/// Returns the error code of the smallest Fetch from a coordinator's topic.
pub(super) fn test_read(broker: &mut Broker<'_>, of: Coordinator) -> Result<i16, ClusterError> {
    let partition = FetchPartition::default().with_partition_max_bytes(1);
    let topic = FetchTopic::default().with_topic(topic_name(of.topic())).with_partitions(vec![partition]);
    let request = FetchRequest::default().with_max_bytes(1).with_topics(vec![topic]);
    let response = broker.call(&request, FETCH_VERSION..=FETCH_VERSION)?;
    broker.throttle(response.throttle_time_ms);
    Ok(partitions(&response).next().map_or(response.error_code, |data| data.error_code))
}

/// Compares each copy with the leader's log once per leader epoch (KIP-320), and removes those that fail or diverge.
fn check_divergence(broker: &mut Broker<'_>, replicas: &mut Vec<&mut Replica>) -> Result<(), Failure> {
    let unchecked = |replica: &Replica| {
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

/// Passes each replica its offset for `timestamp`, and removes those that fail or become invalid.
fn list_offsets(
    broker: &mut Broker<'_>,
    replicas: &mut Vec<&mut Replica>,
    timestamp: i64,
    mut apply: impl FnMut(&mut Replica, i64) -> Result<(), Failure>,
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
    let oldest = if timestamp == MAX_TIMESTAMP { 7 } else { 5 };
    let response =
        call(broker, replicas, &request, oldest..=7).inspect(|found| broker.throttle(found.throttle_time_ms));
    for replica in std::mem::take(replicas) {
        let offset = response.as_ref().map_err(Clone::clone).and_then(|response| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let found = partitions
                .find(|found| found.partition_index == replica.state.partition)
                .ok_or_else(omitted)?;
            ClusterError::check(found.error_code)?;
            // Only a log without records has no newest one.
            if found.offset < 0 && timestamp != MAX_TIMESTAMP { Err(omitted()) } else { Ok(found.offset) }
        });
        match offset {
            Ok(offset) => {
                apply(replica, offset)?;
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
    replicas: &[&mut Replica],
    request: &R,
    versions: RangeInclusive<i16>,
) -> Result<R::Response, ClusterError> {
    broker.call(request, versions).map_err(|error| error.advertised_by(replicas[0].state.leader))
}

fn fail_all(replicas: &mut [&mut Replica], error: &ClusterError) -> Result<(), Failure> {
    replicas.iter_mut().try_for_each(|replica| replica.fail(error.clone()))
}

fn omitted() -> ClusterError {
    ClusterError::Retriable("the leader's response omits the partition".to_owned())
}
