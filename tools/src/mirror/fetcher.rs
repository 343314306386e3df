//! Fetches the partitions of one leader for a mirror, over one connection, for one round of about a second.
//!
//! A [`PartitionCopy`] is the mirror's local copy of a partition. A copy that may be wrong is *invalid*, and is not
//! fetched further until the main thread has emptied it.
//!
//! A copy is fetched only from the partition's leader, because a follower's high watermark lags, and each broker
//! compacts its log independently.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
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
use super::replica::{CatchUpTarget, FetchContext, PartitionCopy};
use crate::cluster::{
    Broker, CONSUMER_REPLICA_ID, Client, ClusterError, EARLIEST, LATEST, MAX_TIMESTAMP, list_offsets_request,
    topic_name,
};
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
/// Makes ListOffsets return the first offset on the broker's own disks.
const EARLIEST_LOCAL: i64 = -4;
/// The first version of ListOffsets with [`EARLIEST_LOCAL`] (KIP-405).
const EARLIEST_LOCAL_VERSION: i16 = 8;

/// The state that the threads of all leaders share.
pub(super) struct Fetcher<'a> {
    pub(super) client: &'a Client,
    /// Whether to keep fetching after a copy has caught up.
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

/// The effect of one Fetch response on the copies of a topic.
struct FetchOutcome {
    /// The size of the records in the response.
    bytes: u64,
    /// Whether some copy has grown or has become invalid.
    has_advanced: bool,
    /// Whether each copy that was given its part of the response has reached the high watermark.
    is_at_end: bool,
}

impl Fetcher<'_> {
    /// Whether a copy still has to be fetched.
    pub(super) fn needs(&self, copy: &PartitionCopy) -> bool {
        copy.is_wanted && (self.follow || !copy.has_caught_up)
    }

    /// Fetches each topic in turn, until the round is over, or each copy has finished or failed. `topics` has a list of
    /// copies for each topic.
    pub(super) fn round(
        &self,
        broker: &mut Broker<'_>,
        mut topics: Vec<Vec<&mut PartitionCopy>>,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        // A quota can end a round early. Start with the topic that has been held back longest, or it could time out
        // while the others advance.
        topics.cold_sort_by_key(|copies| {
            let failures = copies.iter().filter_map(|copy| copy.failing.as_ref());
            let longest_failure = failures.map(|failing| started - failing.since).max();
            let worst_lag = copies.iter().map(|copy| lag_order(copy)).min();
            (Reverse(longest_failure), worst_lag)
        });

        while !topics.is_empty() && started.elapsed() < ROUND {
            // The topics divide the wait for new records among them. No topic waits while another has a backlog, which
            // a share of 0 stands for.
            let is_following = topics.iter().flatten().all(|copy| copy.has_caught_up);
            let wait_share = if is_following { 1.0 / topics.len() as f64 } else { 0.0 };
            for topic in &mut topics {
                // Sleep for one round at most, so that a long throttle time does not keep the main thread from warning
                // or timing out.
                self.client.sleep(broker.throttle_left().min(ROUND));
                if !broker.throttle_left().is_zero() || self.client.cancel.is_cancelled() {
                    return Ok(());
                }
                let copies = topic.iter_mut().map(|copy| &mut **copy).collect();
                self.fetch_topic(broker, copies, wait_share)?;
                // Stop if the broker has failed, because each further topic would cost a timeout.
                if !broker.is_connected() {
                    return Ok(());
                }
                topic.retain(|copy| self.needs(copy) && copy.invalid.is_none() && copy.failing.is_none());
            }
            topics.retain(|copies| !copies.is_empty());
        }
        Ok(())
    }

    /// Sends one Fetch for the copies of one topic's partitions, after the requests that must precede it.
    fn fetch_topic(
        &self,
        broker: &mut Broker<'_>,
        mut copies: Vec<&mut PartitionCopy>,
        wait_share: f64,
    ) -> Result<(), Failure> {
        // Find the offset at which each copy starts, and its *target*, the high watermark that it must reach.
        if copies.iter().any(|copy| copy.target.is_none()) {
            list_offsets(broker, &mut copies, EARLIEST, |copy, offset| copy.set_log_start(Offset(offset)))?;
            // A new leader's high watermark may lag. Unlike Fetch, ListOffsets fails until it has caught up (KIP-207).
            let sent_ms = now_ms();
            list_offsets(broker, &mut copies, LATEST, |copy, offset| {
                copy.target.get_or_insert(CatchUpTarget { offset, as_of_ms: sent_ms });
                Ok(())
            })?;
        }

        let version = if self.is_redirected.load(Relaxed) { LEADER_FETCH_VERSION } else { FETCH_VERSION };
        // This older version of Fetch does not detect divergence by itself.
        if version == LEADER_FETCH_VERSION {
            check_divergence(broker, &mut copies)?;
        }
        if copies.is_empty() {
            return Ok(());
        }

        // The broker fills the response in request order, so put the copy that lags most first.
        copies.cold_sort_by_key(|copy| lag_order(copy));
        self.fetch(broker, &mut copies, version, wait_share)
    }

    /// Sends one Fetch, and applies its response. `wait_share` is this topic's share of the time to wait for new
    /// records.
    fn fetch(
        &self,
        broker: &mut Broker<'_>,
        copies: &mut [&mut PartitionCopy],
        version: i16,
        wait_share: f64,
    ) -> Result<(), Failure> {
        let sent = Instant::now();
        let sent_ms = now_ms();
        let prefers_id = version == FETCH_VERSION && copies[0].topic_id.is_some();
        let max_version = if prefers_id { TOPIC_ID_FETCH_VERSION } else { version };
        let response =
            call(broker, copies, &self.request(copies, version, wait_share), version..=max_version);
        let response = match response.and_then(|found| ClusterError::check(found.error_code).map(|()| found))
        {
            Ok(response) => response,
            Err(error) => return fail_all(copies, &error),
        };

        broker.throttle(response.throttle_time_ms);
        let is_throttled = response.throttle_time_ms > 0;
        self.adapt_fetch_size(is_throttled);
        if partitions(&response).any(|data| data.preferred_read_replica.0 >= 0) {
            self.is_redirected.store(true, Relaxed);
            return Ok(());
        }

        let FetchOutcome { bytes, has_advanced, is_at_end } =
            self.apply_response(broker, copies, &response, sent_ms)?;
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

    /// Hands each copy its part of the response to a Fetch that was sent at `sent_ms`.
    fn apply_response(
        &self,
        broker: &mut Broker<'_>,
        copies: &mut [&mut PartitionCopy],
        response: &FetchResponse,
        sent_ms: i64,
    ) -> Result<FetchOutcome, Failure> {
        let is_throttled = response.throttle_time_ms > 0;
        let has_topic_id = response.responses.first().is_some_and(|topic| !topic.topic_id.is_nil());
        let compaction = self.compaction.get(copies[0].topic()).copied().unwrap_or_default();
        let mut bytes = 0;
        let mut has_advanced = false;
        let mut is_at_end = true;
        for copy in copies {
            let Some(data) = partitions(response).find(|data| data.partition_index == copy.state.partition)
            else {
                copy.fail(if is_throttled { throttled(copy) } else { omitted() })?;
                continue;
            };
            if data.diverging_epoch.end_offset >= 0
                || data.error_code == ResponseError::OffsetOutOfRange.code()
            {
                // The copy ends either before the leader's log or after it. The response does not say which.
                match list_offset(broker, copy, EARLIEST)?.map(Offset) {
                    Some(start) if start > copy.log.log_end_offset() => copy.set_log_start(start)?,
                    Some(_) => copy.diverge(),
                    None => {}
                }
                has_advanced = true;
                continue;
            }

            // `bytes` counts the records of this partition and of all earlier ones in the response. If an earlier one
            // has records, the size limit may be why this one has none. If none has, the limit is not the reason,
            // because a broker returns the first batch that it finds even if that exceeds the limit (KIP-74).
            bytes += data.records.as_ref().map_or(0, |records| records.len() as u64);
            let is_empty_so_far = bytes == 0;
            let is_behind = data.error_code == 0 && copy.log.log_end_offset().0 < data.high_watermark;
            if is_empty_so_far && is_behind && is_throttled {
                copy.fail(throttled(copy))?;
                continue;
            }

            let ends_in_gap = if is_empty_so_far && is_behind {
                has_compacted_tail(broker, copy, compaction)?
            } else {
                false
            };
            let context = FetchContext {
                sent_ms,
                compaction,
                started_ms: self.started_ms,
                is_empty: is_empty_so_far,
                ends_in_gap,
                has_topic_id,
            };
            let before = copy.fetched_bytes;
            copy.apply(data, &context)?;
            has_advanced |= copy.fetched_bytes > before || copy.invalid.is_some();
            is_at_end &= copy.log.log_end_offset().0 >= data.high_watermark;
        }

        Ok(FetchOutcome { bytes, has_advanced, is_at_end })
    }

    /// Shrinks the fetch size quickly while a broker throttles, and grows it slowly otherwise.
    fn adapt_fetch_size(&self, is_throttled: bool) {
        // Another thread's update may be lost, which only delays the adaptation.
        let bytes = self.fetch_bytes.load(Relaxed);
        let bytes = if is_throttled { bytes / 4 } else { bytes + bytes / 4 };
        self.fetch_bytes.store(bytes.clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX), Relaxed);
    }

    fn request(&self, copies: &[&mut PartitionCopy], version: i16, wait_share: f64) -> FetchRequest {
        let size = self.fetch_bytes.load(Relaxed);
        // Under a rate limit, one fetch asks for the bytes of a tenth of a second at most.
        let max_bytes = self.max_rate.map_or(size, |rate| (rate.get() / 10).clamp(1, size)) as i32;
        let waits = wait_share > 0.0 && copies.iter().all(|copy| copy.failing.is_none());
        // 1 makes the broker wait for a record, and 0 makes it answer at once.
        let min_bytes = if waits { 1 } else { 0 };
        // A fetch that does not wait for new records still needs a wait time. Older brokers also use that time as the
        // timeout of a read from tiered storage.
        let max_wait =
            FETCH_WAIT.min(self.client.request_timeout / 2).mul_f64(if waits { wait_share } else { 1.0 });

        let partitions = copies.iter().map(|copy| {
            let last_epoch = copy.log.leader_epochs().latest_epoch();
            let last_epoch = if version == FETCH_VERSION { last_epoch } else { None };
            FetchPartition::default()
                .with_partition(copy.state.partition)
                .with_current_leader_epoch(copy.leader_epoch)
                .with_fetch_offset(copy.log.log_end_offset().0)
                .with_last_fetched_epoch(last_epoch.unwrap_or(-1))
                .with_partition_max_bytes(max_bytes)
        });

        // Set both the name and the id. Each version sends only one of them.
        let mut topic = FetchTopic::default().with_topic(topic_name(copies[0].topic()));
        if let Some(id) = copies[0].topic_id {
            topic.topic_id = uuid::Uuid::from_bytes(id.0);
        }
        FetchRequest::default()
            .with_max_wait_ms(max_wait.as_millis() as i32)
            .with_min_bytes(min_bytes)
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
fn lag_order(copy: &PartitionCopy) -> (bool, i64) {
    (copy.has_caught_up, copy.state.as_of_ms)
}

/// The partitions of the only topic in a response.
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
    copy: &mut PartitionCopy,
    compaction: Compaction,
) -> Result<bool, Failure> {
    let copy_end = copy.log.log_end_offset().0;
    // Whether the leader has everything after the copy's end in local segments, and none of it only in tiered storage.
    let is_local =
        match broker.supports::<ListOffsetsRequest>(EARLIEST_LOCAL_VERSION..=EARLIEST_LOCAL_VERSION) {
            Ok(true) => list_offset(broker, copy, EARLIEST_LOCAL)?.is_some_and(|start| start <= copy_end),
            // Kafka does not tier compacted topics.
            Ok(false) => compaction.is_enabled || Coordinator::of_topic(copy.topic()).is_some(),
            Err(_) => false,
        };
    if !is_local {
        return Ok(false);
    }
    let newest_offset = list_offset(broker, copy, MAX_TIMESTAMP)?;
    Ok(newest_offset.is_some_and(|newest| newest < copy_end))
}

/// Returns the leader's offset for `timestamp` in one partition, or `None` if the request fails.
fn list_offset(
    broker: &mut Broker<'_>,
    copy: &mut PartitionCopy,
    timestamp: i64,
) -> Result<Option<i64>, Failure> {
    let mut found = None;
    list_offsets(broker, &mut vec![copy], timestamp, |_, offset| {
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

/// The latest leader epoch in a copy, unless the copy has already been compared with the leader's log in the leader's
/// current epoch.
fn epoch_to_check(copy: &PartitionCopy) -> Option<i32> {
    let last_epoch = copy.log.leader_epochs().latest_epoch();
    let is_checked = copy.checked_epoch == Some(copy.leader_epoch);
    if is_checked { None } else { last_epoch }
}

/// Compares each copy with the leader's log, once per leader epoch (KIP-320). Removes the copies that fail or diverge
/// from `copies`.
fn check_divergence(broker: &mut Broker<'_>, copies: &mut Vec<&mut PartitionCopy>) -> Result<(), Failure> {
    let partitions = copies.iter().filter_map(|copy| {
        let partition = OffsetForLeaderPartition::default().with_leader_epoch(epoch_to_check(copy)?);
        Some(partition.with_partition(copy.state.partition).with_current_leader_epoch(copy.leader_epoch))
    });
    let partitions: Vec<_> = partitions.collect();
    if partitions.is_empty() {
        return Ok(());
    }

    let topic =
        OffsetForLeaderTopic::default().with_topic(topic_name(copies[0].topic())).with_partitions(partitions);
    let request = OffsetForLeaderEpochRequest::default()
        .with_replica_id(CONSUMER_REPLICA_ID.into())
        .with_topics(vec![topic]);
    let response =
        call(broker, copies, &request, 3..=4).inspect(|found| broker.throttle(found.throttle_time_ms));

    for copy in std::mem::take(copies) {
        if let Some(last_epoch) = epoch_to_check(copy) {
            let end = response.as_ref().map_err(Clone::clone).and_then(|response| {
                let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
                let found =
                    partitions.find(|found| found.partition == copy.state.partition).ok_or_else(omitted)?;
                ClusterError::check(found.error_code).map(|()| found)
            });
            let end = match end {
                Ok(end) => end,
                Err(error) => {
                    copy.fail(error)?;
                    continue;
                }
            };
            // The leader either lacks the copy's last epoch, or that epoch ends earlier in its log than in the copy.
            if end.leader_epoch < last_epoch || end.end_offset < copy.log.log_end_offset().0 {
                copy.diverge();
                continue;
            }
        }
        copy.checked_epoch = Some(copy.leader_epoch);
        copies.push(copy);
    }
    Ok(())
}

/// Sends ListOffsets, and calls `apply` with each copy and the leader's offset for `timestamp`. Removes the copies that
/// fail or become invalid from `copies`.
fn list_offsets(
    broker: &mut Broker<'_>,
    copies: &mut Vec<&mut PartitionCopy>,
    timestamp: i64,
    mut apply: impl FnMut(&mut PartitionCopy, i64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if copies.is_empty() {
        return Ok(());
    }
    let partitions = copies.iter().map(|copy| (copy.state.partition, copy.leader_epoch));
    let request = list_offsets_request(copies[0].topic(), partitions, timestamp);

    let versions = match timestamp {
        EARLIEST_LOCAL => EARLIEST_LOCAL_VERSION..=EARLIEST_LOCAL_VERSION,
        MAX_TIMESTAMP => 7..=7,
        _ => 4..=7,
    };
    let response =
        call(broker, copies, &request, versions).inspect(|found| broker.throttle(found.throttle_time_ms));

    for copy in std::mem::take(copies) {
        let offset = response.as_ref().map_err(Clone::clone).and_then(|response| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let found =
                partitions.find(|found| found.partition_index == copy.state.partition).ok_or_else(omitted)?;
            ClusterError::check(found.error_code)?;
            // A negative offset is valid only for `MAX_TIMESTAMP`, where it means that the log has no records.
            if found.offset < 0 && timestamp != MAX_TIMESTAMP { Err(omitted()) } else { Ok(found.offset) }
        });
        match offset {
            Ok(offset) => {
                apply(copy, offset)?;
                // Put the copy back into the list, unless `apply` has made it invalid.
                if copy.invalid.is_none() {
                    copies.push(copy);
                }
            }
            Err(error) => copy.fail(error)?,
        }
    }
    Ok(())
}

/// Sends a request to the leader of `copies`, which is not empty.
fn call<R: Request>(
    broker: &mut Broker<'_>,
    copies: &[&mut PartitionCopy],
    request: &R,
    versions: RangeInclusive<i16>,
) -> Result<R::Response, ClusterError> {
    broker.call(request, versions).map_err(|error| error.advertised_by(copies[0].state.leader))
}

fn fail_all(copies: &mut [&mut PartitionCopy], error: &ClusterError) -> Result<(), Failure> {
    copies.iter_mut().try_for_each(|copy| copy.fail(error.clone()))
}

fn throttled(copy: &PartitionCopy) -> ClusterError {
    ClusterError::Retriable(format!(
        "broker {} throttles the fetch at offset {}, and never sends a batch that exceeds the quota of about 10 s; raise \
         the client's consumer_byte_rate or request_percentage",
        copy.state.leader,
        copy.log.log_end_offset()
    ))
}

fn omitted() -> ClusterError {
    ClusterError::Retriable("the leader's response omits the partition".to_owned())
}
