//! Two mock brokers, with node ids 0 and 1, whose state a test can change at any time.
//!
//! Both brokers answer from one [`State`], and each has a replica of every partition. They panic on a request that
//! could change a real cluster.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpListener;
use std::num::NonZero;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult,
};
use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Request, decode_request_header_from_buffer};
use parking_lot::{Mutex, MutexGuard};
use redrive::transaction_log::partition_for;
use redrive_tests::logs::{BatchSpec, encode_key};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::protocol::{
    CLUSTER_AUTHORIZATION_FAILED, CONSUMER_REPLICA_ID, COORDINATOR_LOAD_IN_PROGRESS,
    COORDINATOR_NOT_AVAILABLE, DEBUGGING_REPLICA_ID, EARLIEST, EARLIEST_LOCAL, FENCED_LEADER_EPOCH,
    GROUP_AUTHORIZATION_FAILED, LARGEST_TIMESTAMP, NO_ERROR, NO_LEADER, NOT_COORDINATOR,
    NOT_LEADER_OR_FOLLOWER, OFFSET_OUT_OF_RANGE, SASL_AUTHENTICATION_FAILED, TOPIC_AUTHORIZATION_FAILED,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED, TRANSACTIONAL_ID_NOT_FOUND, UNKNOWN_TOPIC_ID,
    UNKNOWN_TOPIC_OR_PARTITION, UNSUPPORTED_SASL_MECHANISM,
};
use super::session::Session;
use crate::common::{COMPLETE_COMMIT, value, wait_for};

/// A request with this leader epoch is not checked against the partition's.
const NO_EPOCH: i32 = -1;
const FIRST_FETCH_WITH_READ_REPLICAS: i16 = 11;
const FIRST_FETCH_WITH_TOPIC_IDS: i16 = 13;
/// The key type of a group in FindCoordinator.
const GROUP_KEY: i8 = 0;

pub(super) struct Mock(Arc<Mutex<State>>);

#[derive(Default)]
pub(super) struct State {
    pub(super) cluster_id: &'static str,
    pub(super) ports: [u16; 2],

    /// The partitions of `__transaction_state`, which is absent if there are none.
    pub(super) transaction_log: Vec<Partition>,
    /// Whether a topic without partitions is reported as present instead.
    pub(super) lists_empty_topics: bool,
    /// The partitions of `__consumer_offsets`, which is absent if there are none.
    pub(super) offsets_log: Vec<Partition>,
    /// The other topics, by name.
    pub(super) topics: BTreeMap<String, Topic>,
    /// The error code of every existing topic in Metadata.
    pub(super) topic_error: i16,

    pub(super) delete_retention_ms: Option<&'static str>,
    /// Further settings of every topic and broker. Without any, DescribeConfigs is denied.
    pub(super) settings: Vec<(&'static str, &'static str)>,
    /// The settings that one broker has instead: its node id, the name and the value.
    pub(super) own_settings: Vec<(i32, &'static str, &'static str)>,
    /// The error code of DescribeConfigs without any settings, in place of the denial.
    pub(super) configs_error: Option<i16>,

    /// Each broker's error code for a ListOffsets without a leader epoch. A mirror always sends one, and is not affected.
    pub(super) log_start_errors: [i16; 2],
    /// The newest version of this API.
    pub(super) newest_version: Option<(ApiKey, i16)>,
    /// Whether FindCoordinator is expected although the topics are visible.
    pub(super) has_named_ids: bool,
    /// The size that DescribeLogDirs reports for each partition. Without one, it is denied.
    pub(super) partition_bytes: Option<i64>,
    /// The sizes that differ from it, by broker and partition.
    pub(super) replica_bytes: BTreeMap<(i32, i32), i64>,
    /// The transactional ids and groups in the coordinators' memory. Each group has an offset in `orders-0`. Without a list,
    /// only names that start with `redrive-` may be described. A name that ends in `open` has an open transaction, and
    /// one that ends in `streams` is a streams group.
    pub(super) in_memory: Option<Vec<&'static str>>,

    /// The number of fetches to answer with only a throttle time.
    pub(super) throttled_fetches: u32,
    /// A fetch of more bytes is answered with only a throttle time.
    pub(super) quota_bytes: Option<i32>,
    /// The throttle time of this API's responses, for which the connection is then muted.
    pub(super) throttle_ms: Option<(ApiKey, u16)>,
    /// The time in ms that this API takes.
    pub(super) delay_ms: Option<(ApiKey, u16)>,
    /// The connection is closed after each response of this API.
    pub(super) closes_after: Option<ApiKey>,
    /// Leaders name the other broker as the preferred read replica.
    pub(super) redirects: bool,

    /// This broker is in no ISR.
    pub(super) lagging: Option<i32>,
    /// This broker closes every connection.
    pub(super) down: Option<i32>,
    /// This broker answers nothing until the field is cleared.
    pub(super) frozen: Option<i32>,
    /// Edits each response frame of an API.
    pub(super) tamper: Option<(ApiKey, Tamper)>,

    pub(super) tls: Option<Arc<ServerConfig>>,
    /// The expected SASL PLAIN message.
    pub(super) credentials: &'static [u8],
    pub(super) session_lifetime_ms: i64,
    /// Each OAUTHBEARER and AWS_MSK_IAM message. All are accepted, unless they contain `revoked` or the word "rejected".
    pub(super) logins: Vec<String>,
    pub(super) revoked: Option<&'static str>,

    /// The node id and API of each request so far.
    requests: Vec<(i32, ApiKey)>,
}

#[derive(Default)]
pub(super) struct Topic {
    pub(super) id: uuid::Uuid,
    pub(super) partitions: Vec<Partition>,
}

pub(super) type Tamper = fn(&mut Vec<u8>);

#[derive(Default)]
pub(super) struct Partition {
    pub(super) leader: i32,
    pub(super) epoch: i32,
    pub(super) start: i64,
    /// The follower's log start offset, if it is above the leader's.
    pub(super) follower_start: i64,
    /// The last leader epoch with a record, if some later ones have none.
    pub(super) written_epoch: Option<i32>,
    /// Earlier offsets are in remote storage.
    pub(super) local_start: i64,
    pub(super) end: i64,
    pub(super) batches: Vec<BatchSpec>,
    /// The error code of the leader, both for reads and as a coordinator.
    pub(super) error: i16,
    /// Fetches end before this offset, and fail at it.
    pub(super) stops_at: Option<i64>,
    /// Fetches return no records from this offset on, and no error.
    pub(super) withholds_from: Option<i64>,
    /// The high watermark in Fetch responses, if it is below the end.
    pub(super) high_watermark: Option<i64>,
}

impl Mock {
    /// Broker N leads partition N of `__transaction_state`, which has one record for each of `id-N-0` to `id-N-19`.
    /// The session's bootstrap server is broker 0.
    pub(super) fn start() -> (Self, Session) {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let ports = listeners.each_ref().map(|listener| listener.local_addr().unwrap().port());
        let state = Arc::new(Mutex::new(State { cluster_id: "mock", ports, ..State::default() }));
        for (listener, id) in listeners.into_iter().zip(0..) {
            let mut partition = Partition { leader: id, ..Partition::default() };
            for n in 0..20 {
                partition.append(&format!("id-{id}-{n}"), Some(COMPLETE_COMMIT));
            }
            state.lock().transaction_log.push(partition);

            let state = Arc::clone(&state);
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let state = Arc::clone(&state);
                    let tls = state.lock().tls.clone();
                    thread::spawn(move || match tls {
                        Some(tls) => {
                            serve(&state, id, StreamOwned::new(ServerConnection::new(tls).unwrap(), stream))
                        }
                        None => serve(&state, id, stream),
                    });
                }
            });
        }
        (Self(state), Session::new(format!("127.0.0.1:{}", ports[0])))
    }

    /// Like [`Self::start`], with two empty partitions of `__consumer_offsets`.
    pub(super) fn with_both_coordinators() -> (Self, Session) {
        let (mock, session) = Self::start();
        mock.state().offsets_log = [0, 1].map(|leader| Partition { leader, ..Partition::default() }).into();
        (mock, session)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    pub(super) fn requests(&self, broker: i32, key: ApiKey) -> usize {
        self.state().requests.iter().filter(|request| **request == (broker, key)).count()
    }

    /// Waits for two more requests, by which time the client has handled the response to the first.
    pub(super) fn wait_for_requests(&self, broker: i32, key: ApiKey) {
        let before = self.requests(broker, key);
        wait_for("two requests", || self.requests(broker, key) >= before + 2);
    }
}

impl Partition {
    /// Appends a record of the transaction log, which is a tombstone if it has no status.
    pub(super) fn append(&mut self, id: &str, status: Option<i8>) {
        let batch = BatchSpec::single(
            self.end,
            encode_key(0, id.as_bytes()),
            status.map(|status| value(status).encode()),
        );
        self.batches.push(BatchSpec { partition_leader_epoch: self.epoch, ..batch });
        self.end += 1;
    }

    pub(super) fn elect(&mut self, leader: i32) {
        self.leader = leader;
        self.epoch += 1;
        self.stops_at = None;
    }

    /// The batches that fetches from this offset on can return.
    pub(super) fn bytes_from(&self, offset: i64) -> Vec<u8> {
        self.first_bytes_from(offset, usize::MAX)
    }

    /// The same, truncated to `len_max`. The later batches are not encoded.
    fn first_bytes_from(&self, offset: i64, len_max: usize) -> Vec<u8> {
        let stop = self.stops_at.filter(|stop| *stop >= offset);
        let end = stop.or(self.withholds_from).or(self.high_watermark).unwrap_or(self.end);
        let range = offset..end;
        let last_delta = |batch: &BatchSpec| batch.records.last().map_or(0, |record| record.offset_delta);
        self.batches
            .iter()
            .filter(|batch| range.contains(&(batch.base_offset + i64::from(last_delta(batch)))))
            .flat_map(BatchSpec::encode)
            .take(len_max)
            .collect()
    }

    /// The offset at which a leader epoch ends.
    fn epoch_end(&self, epoch: i32) -> i64 {
        let newer = self.batches.iter().find(|batch| batch.partition_leader_epoch > epoch);
        newer.filter(|_| epoch >= 0).map_or(self.end, |batch| batch.base_offset)
    }

    /// The answer of a broker to ListOffsets.
    fn offset_for(&self, broker: i32, timestamp: i64) -> i64 {
        match timestamp {
            EARLIEST_LOCAL => self.local_start.max(self.start),
            LARGEST_TIMESTAMP => {
                let last = self.batches.last().map(|batch| batch.base_offset);
                last.filter(|offset| *offset >= self.local_start).unwrap_or(-1)
            }
            EARLIEST if broker != self.leader => self.follower_start.max(self.start),
            EARLIEST => self.start,
            _ => self.end,
        }
    }

    /// The error code of a read that is sent to this broker with this leader epoch.
    fn error_for(&self, broker: i32, epoch: i32) -> i16 {
        if broker != self.leader {
            NOT_LEADER_OR_FOLLOWER
        } else if epoch != self.epoch && epoch != NO_EPOCH {
            FENCED_LEADER_EPOCH
        } else if self.error == COORDINATOR_LOAD_IN_PROGRESS {
            // The log can be read while its coordinator loads.
            NO_ERROR
        } else {
            self.error
        }
    }
}

fn serve(state: &Mutex<State>, id: i32, mut stream: impl Read + Write) -> io::Result<()> {
    loop {
        let mut prefix = [0; 4];
        stream.read_exact(&mut prefix)?;
        let mut frame = vec![0; redrive_wire::frame_size(prefix, 1 << 20).map_err(io::Error::other)?];
        stream.read_exact(&mut frame)?;

        while state.lock().frozen == Some(id) {
            thread::sleep(Duration::from_millis(10));
        }
        let key = ApiKey::try_from(i16::from_be_bytes([frame[0], frame[1]])).unwrap();
        let mut state = state.lock();
        let response = state.respond(id, frame.into()).ok_or(io::ErrorKind::ConnectionAborted)?;
        let [delay, mute] =
            [state.delay_ms, state.throttle_ms].map(|of| Duration::from_millis(ms_for(of, key).into()));
        let closes = state.closes_after == Some(key);
        drop(state);

        thread::sleep(delay);
        stream.write_all(&response)?;
        thread::sleep(mute);
        if closes {
            return Ok(());
        }
    }
}

fn ms_for(setting: Option<(ApiKey, u16)>, key: ApiKey) -> u16 {
    setting.filter(|(of, _)| *of == key).map_or(0, |(_, ms)| ms)
}

/// Decodes a request, and returns the frame of the response that `handle` gives.
pub(super) fn answer<R: Request>(
    header: &RequestHeader,
    mut body: Bytes,
    handle: impl FnOnce(R) -> R::Response,
) -> Vec<u8> {
    let response = handle(R::decode(&mut body, header.request_api_version).unwrap());
    redrive_wire::encode_response(&response, header.request_api_version, header.correlation_id)
        .unwrap()
        .into()
}

impl State {
    fn topic(&self, name: &TopicName) -> &[Partition] {
        match name.as_str() {
            "__transaction_state" => &self.transaction_log,
            "__consumer_offsets" => &self.offsets_log,
            name => self.topics.get(name).map_or(&[], |topic| &topic.partitions),
        }
    }

    /// Returns the response frame of broker `id`, or `None` if it is down.
    fn respond(&mut self, id: i32, mut body: Bytes) -> Option<Vec<u8>> {
        let header = &decode_request_header_from_buffer(&mut body).unwrap();
        let key = ApiKey::try_from(header.request_api_key).unwrap();
        self.requests.push((id, key));
        let mut response = match key {
            _ if self.down == Some(id) => return None,
            ApiKey::ApiVersions => answer(header, body, |_: ApiVersionsRequest| {
                let newest = |key| {
                    self.newest_version.filter(|(of, _)| *of as i16 == key).map_or(20, |(_, version)| version)
                };
                let keys =
                    (0..70).map(|key| ApiVersion::default().with_api_key(key).with_max_version(newest(key)));
                ApiVersionsResponse::default().with_api_keys(keys.collect())
            }),
            ApiKey::SaslHandshake => answer(header, body, |request: SaslHandshakeRequest| {
                let error =
                    if request.mechanism.ends_with("512") { UNSUPPORTED_SASL_MECHANISM } else { NO_ERROR };
                SaslHandshakeResponse::default().with_error_code(error).with_mechanisms(vec!["PLAIN".into()])
            }),
            ApiKey::SaslAuthenticate => answer(header, body, |request| self.authenticate(&request)),
            ApiKey::Metadata => answer(header, body, |request| self.metadata(&request)),
            ApiKey::DescribeConfigs => answer(header, body, |_: DescribeConfigsRequest| self.configs(id)),
            ApiKey::ListOffsets => answer(header, body, |request| self.list_offsets(id, &request)),
            ApiKey::OffsetForLeaderEpoch => answer(header, body, |request| self.epoch_ends(id, &request)),
            ApiKey::Fetch => {
                answer(header, body, |request| self.fetch(id, &request, header.request_api_version))
            }
            ApiKey::DescribeTransactions => answer(header, body, |request| self.describe(id, request)),
            ApiKey::OffsetFetch => answer(header, body, |request| self.fetch_offsets(id, request)),
            ApiKey::DescribeLogDirs => answer(header, body, |request| self.log_dirs(id, request)),
            ApiKey::ListGroups => answer(header, body, |_: ListGroupsRequest| self.list_groups()),
            ApiKey::ListTransactions => {
                answer(header, body, |_: ListTransactionsRequest| self.list_transactions())
            }
            // Kafka would create the topic, so only a cluster that hides it should get this.
            ApiKey::FindCoordinator if self.topic_error != NO_ERROR || self.has_named_ids => {
                answer(header, body, |request| self.find_coordinators(request))
            }
            _ => panic!("{key:?} is not known to be read-only"),
        };

        if let Some((_, tamper)) = self.tamper.filter(|(tampered, _)| *tampered == key) {
            tamper(&mut response);
        }
        Some(response)
    }

    fn list_groups(&self) -> ListGroupsResponse {
        let groups = self.in_memory.iter().flatten().map(|&id| {
            let protocol = if id.ends_with("streams") { "streams" } else { "consumer" };
            ListedGroup::default().with_group_id(GroupId(id.into())).with_protocol_type(protocol.into())
        });
        ListGroupsResponse::default().with_groups(groups.collect())
    }

    fn list_transactions(&self) -> ListTransactionsResponse {
        let states = self.in_memory.iter().flatten().map(|&id| {
            let state = if id.ends_with("open") { "Ongoing" } else { "CompleteCommit" };
            list_transactions_response::TransactionState::default()
                .with_transactional_id(TransactionalId(id.into()))
                .with_transaction_state(state.into())
        });
        ListTransactionsResponse::default().with_transaction_states(states.collect())
    }

    /// Tells the mechanism by the form of its message. SCRAM-SHA-512 has already failed in the handshake.
    fn authenticate(&mut self, request: &SaslAuthenticateRequest) -> SaslAuthenticateResponse {
        let text = String::from_utf8_lossy(&request.auth_bytes).into_owned();
        let response = SaslAuthenticateResponse::default().with_session_lifetime_ms(self.session_lifetime_ms);

        // OAUTHBEARER or AWS_MSK_IAM.
        if text.starts_with("n,,\x01") || text.starts_with('{') {
            let is_rejected = text.contains(self.revoked.unwrap_or("rejected"));
            self.logins.push(text);
            return response
                .with_auth_bytes(if is_rejected { r#"{"status":"invalid_token"}"# } else { "" }.into());
        }

        match text.split_once(",r=") {
            // SCRAM gets an iteration count that the client must refuse.
            Some((_, nonce)) => {
                response.with_auth_bytes(format!("r={nonce}x,s=c2FsdA==,i=4000000000").into())
            }
            // PLAIN. The error quotes the password, which the client must not print.
            None if request.auth_bytes == self.credentials => response,
            None => {
                response.with_error_code(SASL_AUTHENTICATION_FAILED).with_error_message(Some(text.into()))
            }
        }
    }

    fn metadata(&self, request: &MetadataRequest) -> MetadataResponse {
        assert!(!request.allow_auto_topic_creation);
        let brokers = self.ports.iter().zip(0..).map(|(&port, id)| {
            MetadataResponseBroker::default()
                .with_node_id(BrokerId(id))
                .with_host("127.0.0.1".into())
                .with_port(port.into())
        });

        let partition = |(partition, index): (&Partition, i32)| {
            let replicas = vec![BrokerId(index % 2), BrokerId(1 - index % 2)];
            let found = MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_isr_nodes(replicas.iter().copied().filter(|id| self.lagging != Some(id.0)).collect())
                .with_replica_nodes(replicas);
            found.with_leader_id(partition.leader.into()).with_leader_epoch(partition.epoch)
        };

        let names: Vec<_> = match &request.topics {
            Some(topics) => topics.iter().flat_map(|topic| topic.name.clone()).collect(),
            None => self.topics.keys().map(|name| TopicName(name.clone().into())).collect(),
        };
        let topics = names.iter().map(|name| {
            MetadataResponseTopic::default()
                .with_name(Some(name.clone()))
                .with_topic_id(self.topics.get(name.as_str()).map(|topic| topic.id).unwrap_or_default())
                .with_error_code(if self.topic(name).is_empty() && !self.lists_empty_topics {
                    UNKNOWN_TOPIC_OR_PARTITION
                } else {
                    self.topic_error
                })
                .with_partitions(self.topic(name).iter().zip(0..).map(partition).collect())
        });

        MetadataResponse::default()
            .with_throttle_time_ms(ms_for(self.throttle_ms, ApiKey::Metadata).into())
            .with_cluster_id(Some(self.cluster_id.into()))
            .with_brokers(brokers.collect())
            .with_topics(topics.collect())
    }

    fn configs(&self, broker: i32) -> DescribeConfigsResponse {
        let retention = self.delete_retention_ms.map(|ms| ("delete.retention.ms", ms));
        let own =
            self.own_settings.iter().filter(|(id, ..)| *id == broker).map(|&(_, name, value)| (name, value));
        let configs = self.settings.iter().copied().chain(retention).chain(own).map(|(name, value)| {
            DescribeConfigsResourceResult::default().with_name(name.into()).with_value(Some(value.into()))
        });
        let mut result = DescribeConfigsResult::default().with_configs(configs.collect());
        if result.configs.is_empty() {
            result.error_code = self.configs_error.unwrap_or(TOPIC_AUTHORIZATION_FAILED);
        }
        DescribeConfigsResponse::default().with_results(vec![result])
    }

    fn log_dirs(&self, broker: i32, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
        let Some(bytes) = self.partition_bytes else {
            return DescribeLogDirsResponse::default().with_error_code(CLUSTER_AUTHORIZATION_FAILED);
        };
        let partition = |index| {
            let bytes = self.replica_bytes.get(&(broker, index)).copied().unwrap_or(bytes);
            DescribeLogDirsPartition::default().with_partition_index(index).with_partition_size(bytes)
        };
        let topics = request.topics.into_iter().flatten().map(|asked| {
            let partitions = asked.partitions.into_iter().map(partition).collect();
            DescribeLogDirsTopic::default().with_name(asked.topic).with_partitions(partitions)
        });
        DescribeLogDirsResponse::default()
            .with_results(vec![DescribeLogDirsResult::default().with_topics(topics.collect())])
    }

    fn find_coordinators(&self, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
        let partitions =
            if request.key_type == GROUP_KEY { &self.offsets_log } else { &self.transaction_log };
        let count = NonZero::new(partitions.len() as u32).unwrap();
        let coordinators = request.coordinator_keys.into_iter().map(|key| {
            let leader = partitions[partition_for(key.as_bytes(), count) as usize].leader;
            let error = match leader {
                _ if !key.starts_with("redrive-") => GROUP_AUTHORIZATION_FAILED,
                NO_LEADER => COORDINATOR_NOT_AVAILABLE,
                _ => NO_ERROR,
            };
            let found = find_coordinator_response::Coordinator::default();
            found.with_key(key).with_node_id(leader.into()).with_error_code(error)
        });
        FindCoordinatorResponse::default().with_coordinators(coordinators.collect())
    }

    fn list_offsets(&self, id: i32, request: &ListOffsetsRequest) -> ListOffsetsResponse {
        let partitions = request.topics[0].partitions.iter().map(|asked| {
            let partition = &self.topic(&request.topics[0].name)[asked.partition_index as usize];
            let error = match request.replica_id.0 {
                _ if self.log_start_errors[id as usize] != NO_ERROR && asked.current_leader_epoch < 0 => {
                    self.log_start_errors[id as usize]
                }
                DEBUGGING_REPLICA_ID => NO_ERROR,
                _ => partition.error_for(id, asked.current_leader_epoch),
            };
            ListOffsetsPartitionResponse::default()
                .with_partition_index(asked.partition_index)
                .with_error_code(error)
                .with_offset(partition.offset_for(id, asked.timestamp))
        });
        ListOffsetsResponse::default().with_topics(vec![
            ListOffsetsTopicResponse::default()
                .with_name(request.topics[0].name.clone())
                .with_partitions(partitions.collect()),
        ])
    }

    fn epoch_ends(&self, id: i32, request: &OffsetForLeaderEpochRequest) -> OffsetForLeaderEpochResponse {
        let partitions = request.topics[0].partitions.iter().map(|asked| {
            let partition = &self.topic(&request.topics[0].topic)[asked.partition as usize];
            EpochEndOffset::default()
                .with_partition(asked.partition)
                .with_error_code(partition.error_for(id, asked.current_leader_epoch))
                .with_leader_epoch(partition.written_epoch.unwrap_or(asked.leader_epoch))
                .with_end_offset(partition.epoch_end(asked.leader_epoch))
        });
        OffsetForLeaderEpochResponse::default()
            .with_topics(vec![OffsetForLeaderTopicResult::default().with_partitions(partitions.collect())])
    }

    /// Returns at most 1,000 bytes, and like Kafka truncates the last batch.
    fn fetch(&mut self, id: i32, request: &FetchRequest, version: i16) -> FetchResponse {
        assert_eq!(
            request.replica_id.0, CONSUMER_REPLICA_ID,
            "a follower's fetch would move the high watermark"
        );
        if self.throttled_fetches > 0 || self.quota_bytes.is_some_and(|bytes| request.max_bytes > bytes) {
            self.throttled_fetches = self.throttled_fetches.saturating_sub(1);
            return FetchResponse::default().with_throttle_time_ms(10);
        }

        let mut space = request.max_bytes.clamp(200, 1000) as usize;
        let has_topic_ids = version >= FIRST_FETCH_WITH_TOPIC_IDS;
        let topic_id = request.topics[0].topic_id;
        let by_id =
            self.topics.values().find(|topic| topic.id == topic_id).map(|topic| &topic.partitions[..]);
        let topic =
            if has_topic_ids { by_id.unwrap_or_default() } else { self.topic(&request.topics[0].topic) };

        let partitions = request.topics[0].partitions.iter().map(|asked| {
            let mut data = PartitionData::default().with_partition_index(asked.partition);
            let Some(partition) = topic.get(asked.partition as usize) else {
                return data.with_error_code(if has_topic_ids {
                    UNKNOWN_TOPIC_ID
                } else {
                    UNKNOWN_TOPIC_OR_PARTITION
                });
            };
            let epoch_end = partition.epoch_end(asked.last_fetched_epoch);
            match partition.error_for(id, asked.current_leader_epoch) {
                // Kafka checks the ACLs before the leadership.
                _ if partition.error == TOPIC_AUTHORIZATION_FAILED => {
                    data.error_code = TOPIC_AUTHORIZATION_FAILED
                }
                NO_ERROR if self.redirects && version >= FIRST_FETCH_WITH_READ_REPLICAS => {
                    data.preferred_read_replica = BrokerId(1 - id)
                }
                NO_ERROR if !(partition.start..=partition.end).contains(&asked.fetch_offset) => {
                    data.error_code = OFFSET_OUT_OF_RANGE
                }
                NO_ERROR if partition.stops_at == Some(asked.fetch_offset) => {
                    data.error_code = NOT_LEADER_OR_FOLLOWER
                }
                NO_ERROR if epoch_end < asked.fetch_offset => data.diverging_epoch.end_offset = epoch_end,
                NO_ERROR => {
                    let records = partition.first_bytes_from(asked.fetch_offset, space);
                    space -= records.len();
                    data.records = Some(records.into());
                }
                error => data.error_code = error,
            }
            data.with_high_watermark(partition.high_watermark.unwrap_or(partition.end))
                .with_log_start_offset(partition.start)
        });

        let topic = FetchableTopicResponse::default().with_topic_id(topic_id);
        FetchResponse::default().with_responses(vec![topic.with_partitions(partitions.collect())])
    }

    fn fetch_offsets(&self, broker: i32, request: OffsetFetchRequest) -> OffsetFetchResponse {
        let groups = request.groups.into_iter().map(|group| {
            assert!(self.in_memory.is_some() || group.topics == Some(Vec::new()));
            let count = NonZero::new(self.offsets_log.len() as u32).unwrap();
            let partition = &self.offsets_log[partition_for(group.group_id.as_bytes(), count) as usize];
            let error = match partition.error {
                _ if !group.group_id.starts_with("redrive-") && self.in_memory.is_none() => {
                    GROUP_AUTHORIZATION_FAILED
                }
                _ if partition.leader != broker => NOT_COORDINATOR,
                error => error,
            };

            let is_held = self.in_memory.iter().flatten().any(|id| *id == group.group_id.as_str());
            let orders = OffsetFetchResponseTopics::default()
                .with_name(TopicName("orders".into()))
                .with_partitions(vec![OffsetFetchResponsePartitions::default().with_committed_offset(30)]);
            OffsetFetchResponseGroup::default()
                .with_group_id(group.group_id)
                .with_error_code(error)
                .with_topics(Vec::from_iter(is_held.then_some(orders)))
        });
        OffsetFetchResponse::default().with_groups(groups.collect())
    }

    fn describe(&self, broker: i32, request: DescribeTransactionsRequest) -> DescribeTransactionsResponse {
        let states = request.transactional_ids.into_iter().map(|id| {
            let partition =
                &self.transaction_log[partition_for(id.as_bytes(), NonZero::new(2).unwrap()) as usize];
            let error = match partition.error {
                _ if !id.starts_with("redrive-") && self.in_memory.is_none() => {
                    TRANSACTIONAL_ID_AUTHORIZATION_FAILED
                }
                _ if partition.leader != broker => NOT_COORDINATOR,
                NO_ERROR => TRANSACTIONAL_ID_NOT_FOUND,
                error => error,
            };
            TransactionState::default().with_transactional_id(id).with_error_code(error)
        });
        DescribeTransactionsResponse::default()
            .with_throttle_time_ms(ms_for(self.throttle_ms, ApiKey::DescribeTransactions).into())
            .with_transaction_states(states.collect())
    }
}
