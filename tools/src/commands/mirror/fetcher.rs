//! Fetches the partitions of one leader.

use std::num::NonZero;
use std::time::{Duration, Instant};

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest};
use parking_lot::Mutex;
use redrive::types::Offset;

use super::replica::{FetchContext, Replica};
use crate::cluster::{Broker, Client, ClusterError, topic_name};
use crate::failure::Failure;
use crate::output::text::now_ms;
use crate::progress::Bar;

const ROUND: Duration = Duration::from_secs(1);
const FETCH_BYTES: u64 = 4 << 20;
const FETCH_WAIT: Duration = Duration::from_millis(500);
/// The pause after a fetch that reached the end of every partition. Without it, each commit would cost a request.
const FOLLOW_PAUSE: Duration = Duration::from_millis(50);
const THROTTLE_MS_MAX: i32 = 30_000;
/// The only version that has both divergence detection (KIP-595) and topic names.
const FETCH_VERSION: i16 = 12;
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// The state that the threads of all leaders share.
pub(super) struct Fetcher<'a> {
    pub(super) client: &'a Client,
    pub(super) follow: bool,
    pub(super) delete_retention_ms: i64,
    /// In bytes per second.
    pub(super) max_rate: Option<NonZero<u64>>,
    /// The time by which the rate limit allows all bytes received so far.
    pub(super) next_fetch: Mutex<Instant>,
    pub(super) bar: Bar,
}

impl Fetcher<'_> {
    pub(super) fn needs(&self, replica: &Replica) -> bool {
        self.follow || !replica.has_caught_up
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
        while !replicas.is_empty() && started.elapsed() < ROUND && !self.client.cancel.is_cancelled() {
            // The broker fills the response in request order, so the copy that is furthest behind goes first.
            replicas.sort_by_key(|replica| (replica.has_caught_up, replica.state.as_of_ms));
            self.fetch(broker, &mut replicas)?;
            replicas.retain(|replica| {
                self.needs(replica) && replica.invalid.is_none() && replica.failing.is_none()
            });
        }
        Ok(())
    }

    fn fetch(&self, broker: &mut Broker<'_>, replicas: &mut [&mut Replica]) -> Result<(), Failure> {
        let (sent, sent_ms) = (Instant::now(), now_ms());
        let response = broker.call(&self.request(replicas), FETCH_VERSION..=FETCH_VERSION);
        let response = match response.and_then(|found| ClusterError::check(found.error_code).map(|()| found))
        {
            Ok(response) => response,
            Err(error) => return fail_all(replicas, &error),
        };
        let partitions = response.responses.first().map_or(&[][..], |topic| &topic.partitions);
        let bytes: u64 =
            partitions.iter().flat_map(|data| &data.records).map(|records| records.len() as u64).sum();
        let throttle = Duration::from_millis(response.throttle_time_ms.clamp(0, THROTTLE_MS_MAX) as u64);
        let is_empty = bytes == 0 && throttle.is_zero();
        let context = FetchContext { sent_ms, delete_retention_ms: self.delete_retention_ms, is_empty };
        let (mut has_advanced, mut is_at_end) = (false, true);
        for replica in &mut *replicas {
            match partitions.iter().find(|data| data.partition_index == replica.state.partition) {
                Some(data) => {
                    let before = replica.fetched_bytes;
                    replica.apply(data, &context)?;
                    has_advanced |= replica.fetched_bytes > before || replica.invalid.is_some();
                    is_at_end &= replica.log.log_end_offset().0 >= data.high_watermark;
                }
                None if throttle.is_zero() => replica.fail(omitted())?,
                None => {}
            }
        }
        if bytes > 0 && !has_advanced {
            let address = broker.address();
            return Err(Failure::Input(format!(
                "{address} sent no complete batch; run `redrive verify` on that broker"
            )));
        }
        self.bar.add_bytes(bytes);
        let pause = if self.follow && (is_at_end || is_empty) { FOLLOW_PAUSE } else { Duration::ZERO };
        self.client.sleep(self.rate_delay(sent, bytes).max(throttle).max(pause));
        Ok(())
    }

    fn request(&self, replicas: &[&mut Replica]) -> FetchRequest {
        let max_bytes =
            self.max_rate.map_or(FETCH_BYTES, |rate| (rate.get() / 10).clamp(1, FETCH_BYTES)) as i32;
        let partitions = replicas.iter().map(|replica| {
            FetchPartition::default()
                .with_partition(replica.state.partition)
                .with_current_leader_epoch(replica.leader_epoch)
                .with_fetch_offset(replica.log.log_end_offset().0)
                .with_last_fetched_epoch(replica.log.leader_epochs().latest_epoch().unwrap_or(-1))
                .with_partition_max_bytes(max_bytes)
        });
        FetchRequest::default()
            .with_max_wait_ms(FETCH_WAIT.min(self.client.request_timeout / 2).as_millis() as i32)
            .with_min_bytes(replicas.iter().all(|replica| replica.has_caught_up).into())
            .with_max_bytes(max_bytes)
            .with_topics(vec![
                FetchTopic::default().with_topic(topic_name()).with_partitions(partitions.collect()),
            ])
    }

    fn rate_delay(&self, sent: Instant, bytes: u64) -> Duration {
        let Some(rate) = self.max_rate else { return Duration::ZERO };
        let mut next = self.next_fetch.lock();
        *next = sent.max(*next) + Duration::from_secs_f64(bytes as f64 / rate.get() as f64);
        next.saturating_duration_since(Instant::now())
    }
}

/// Passes each replica its offset for `timestamp`, and removes those that fail or become invalid.
fn list_offsets(
    broker: &mut Broker<'_>,
    replicas: &mut Vec<&mut Replica>,
    timestamp: i64,
    apply: impl Fn(&mut Replica, i64) -> Result<(), Failure>,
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
    let topic = ListOffsetsTopic::default().with_name(topic_name()).with_partitions(partitions.collect());
    let response = broker
        .call(&ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic]), 5..=7);
    for replica in std::mem::take(replicas) {
        let offset = response.as_ref().map_err(Clone::clone).and_then(|response| {
            let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            let found = partitions
                .find(|found| found.partition_index == replica.state.partition)
                .ok_or_else(omitted)?;
            ClusterError::check(found.error_code)?;
            if found.offset < 0 { Err(omitted()) } else { Ok(found.offset) }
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

fn fail_all(replicas: &mut [&mut Replica], error: &ClusterError) -> Result<(), Failure> {
    replicas.iter_mut().try_for_each(|replica| replica.fail(error.clone()))
}

fn omitted() -> ClusterError {
    ClusterError::Retriable("the leader's response omits the partition".to_owned())
}
