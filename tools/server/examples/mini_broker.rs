//! A one-node Kafka broker for transactional producers, and for consumers without a group. `Broker` has Kafka's rules, so each
//! handler only translates between the wire format and one call. Topics are created on first use, with one partition.
//!
//! ```text
//! cargo run -p redrive-server --example mini_broker -- DIRECTORY [PORT]
//! echo '12 apples' | kcat -b 127.0.0.1:9092 -P -t orders -X transactional.id=billing
//! kcat -b 127.0.0.1:9092 -C -t orders -e
//! ```

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::*;
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion};
use redrive::store::{
    FetchParams, FetchPartition, FetchedPartition, ListOffsetsParams, ListOffsetsPartition, ProduceParams,
    ProducePartition,
};
use redrive::{Broker, ProducerIdAndEpoch, Store, StoreError, Topic, TopicConfig, TransactionVersion};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

const NODE: BrokerId = BrokerId(0);
const CONNECTIONS_MAX: usize = 128;
const TOPICS_MAX: usize = 100;
const REQUEST_BYTES_MAX: usize = 8 << 20;
const REQUEST_FIELDS_MAX: usize = 1 << 15;
const FETCH_BYTES_MAX: i32 = 8 << 20;
const APIS: [(ApiKey, RangeInclusive<i16>); 9] = [
    (ApiKey::ApiVersions, 0..=3),
    (ApiKey::Metadata, 1..=9),
    (ApiKey::FindCoordinator, 0..=3),
    (ApiKey::Produce, 3..=12),
    (ApiKey::Fetch, 4..=12),
    (ApiKey::ListOffsets, 1..=7),
    (ApiKey::InitProducerId, 0..=5),
    (ApiKey::AddPartitionsToTxn, 0..=3),
    (ApiKey::EndTxn, 0..=5),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().ok_or("usage: mini_broker DIRECTORY [PORT]")?;
    let port = arguments.next().map_or(Ok(9092), |port| port.parse())?;
    Ok(run(&directory, port)?)
}

/// Serves until the process is killed, which loses no acknowledged record, or until the store fails.
#[tokio::main]
pub(crate) async fn run(directory: &str, port: u16) -> io::Result<()> {
    // Clients survive a restart of the broker, so their transactions must too.
    let store = Store::options().keep_open_transactions().open(directory)?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
    println!("listening on {}", listener.local_addr()?);

    let connections = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let (stream, peer) = tokio::select! {
            accepted = listener.accept() => accepted?,
            error = store.failed() => return Err(error.into()),
        };
        // Each connection can hold a request, so their limit bounds the memory too.
        let Ok(permit) = Arc::clone(&connections).try_acquire_owned() else {
            eprintln!("closing the connection of {peer}: {CONNECTIONS_MAX} are open already");
            continue;
        };
        let store = store.clone();
        tokio::spawn(async move {
            let _permit = permit;
            if let Err(error) = serve(&store, stream).await {
                eprintln!("closing the connection of {peer}: {error}");
            }
        });
    }
}

/// Handles one request at a time, because a client expects the responses in order.
async fn serve(store: &Store, mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    while let Ok(size) = stream.read_u32().await {
        if !(8..=REQUEST_BYTES_MAX).contains(&(size as usize)) {
            return Err(io::Error::other(format!("a request of {size} bytes is too short or too long")));
        }
        let mut frame = vec![0; size as usize];
        stream.read_exact(&mut frame).await?;
        let response = respond(store, stream.local_addr()?, Call::new(frame.into())).await?;
        stream.write_all(&response).await?;
    }
    Ok(())
}

pub(crate) async fn respond(store: &Store, address: SocketAddr, call: Call) -> io::Result<Bytes> {
    let broker = &store.broker();
    let served =
        APIS.iter().find(|(api, versions)| *api as i16 == call.key && versions.contains(&call.version));
    match served.map(|(api, _)| api) {
        Some(ApiKey::ApiVersions) => call.reply(api_versions()),
        Some(ApiKey::Metadata) => call.reply(metadata(store, address, call.decode()?)),
        Some(ApiKey::FindCoordinator) => call.reply(find_coordinator(address)),
        Some(ApiKey::Produce) => produce(broker, &call, call.decode()?).await,
        Some(ApiKey::Fetch) => call.reply(fetch(broker, &call, call.decode()?).await),
        Some(ApiKey::ListOffsets) => call.reply(list_offsets(broker, &call, call.decode()?)),
        Some(ApiKey::InitProducerId) => call.reply(init_producer_id(broker, &call, call.decode()?).await),
        Some(ApiKey::AddPartitionsToTxn) => call.reply(add_partitions(broker, &call, call.decode()?).await),
        Some(ApiKey::EndTxn) => call.reply(end_transaction(broker, &call, call.decode()?).await),
        // This answer, in version 0, tells a newer client which version to retry with.
        _ if call.key == ApiKey::ApiVersions as i16 => {
            let response = api_versions().with_error_code(ResponseError::UnsupportedVersion.code());
            Call { version: 0, ..call }.reply(response)
        }
        _ => Err(io::Error::other(format!("version {} of API {} is not served", call.version, call.key))),
    }
}

/// A request that has arrived, and the start of its header.
pub(crate) struct Call {
    pub(crate) key: i16,
    pub(crate) version: i16,
    correlation_id: i32,
    frame: Bytes,
}

impl Call {
    pub(crate) fn new(frame: Bytes) -> Self {
        let mut header = frame.clone();
        Self { key: header.get_i16(), version: header.get_i16(), correlation_id: header.get_i32(), frame }
    }

    /// kafka-protocol's own `decode` can allocate a hundred times a frame's size, so `redrive_wire` bounds it.
    pub(crate) fn decode<M: Decodable + HeaderVersion>(&self) -> io::Result<M> {
        let mut input = self.frame.clone();
        redrive_wire::decode::<RequestHeader>(&mut input, M::header_version(self.version), REQUEST_FIELDS_MAX)
            .and_then(|_| redrive_wire::decode(&mut input, self.version, REQUEST_FIELDS_MAX))
            .map_err(io::Error::other)
    }

    pub(crate) fn reply(&self, response: impl Encodable + HeaderVersion) -> io::Result<Bytes> {
        redrive_wire::encode_response(&response, self.version, self.correlation_id).map_err(io::Error::other)
    }

    /// The error code that this API and version has for a result.
    fn code<T>(&self, result: &Result<T, StoreError>) -> i16 {
        result.as_ref().err().map_or(0, |error| error.error_code_for(self.key, self.version))
    }
}

pub(crate) fn api_versions() -> ApiVersionsResponse {
    let apis = APIS.iter().map(|(api, versions)| {
        let entry = api_versions_response::ApiVersion::default().with_api_key(*api as i16);
        entry.with_min_version(*versions.start()).with_max_version(*versions.end())
    });
    ApiVersionsResponse::default().with_api_keys(apis.collect())
}

fn metadata(store: &Store, address: SocketAddr, request: MetadataRequest) -> MetadataResponse {
    let names: BTreeSet<TopicName> = match request.topics {
        Some(topics) => topics.into_iter().filter_map(|topic| topic.name).collect(),
        None => store.topics().iter().map(|topic| TopicName(topic.name().to_owned().into())).collect(),
    };
    let topics = names.into_iter().map(|name| {
        let found = match store.get_topic(&name) {
            Some(topic) => Ok(topic),
            None if store.topics().len() >= TOPICS_MAX => Err(ResponseError::PolicyViolation.code()),
            None if request.allow_auto_topic_creation && !Broker::is_internal(&name) => {
                block_in_place(|| store.topic(&name, TopicConfig::partitions(1)))
                    .map_err(|error| error.error_code())
            }
            None => Err(ResponseError::UnknownTopicOrPartition.code()),
        };
        let entry = metadata_response::MetadataResponseTopic::default().with_name(Some(name));
        match found {
            Ok(topic) => entry
                .with_is_internal(Broker::is_internal(topic.name()))
                .with_partitions(partitions_of(&topic)),
            Err(code) => entry.with_error_code(code),
        }
    });

    let node = metadata_response::MetadataResponseBroker::default().with_node_id(NODE);
    let node = node.with_host(address.ip().to_string().into()).with_port(address.port().into());
    MetadataResponse::default()
        .with_brokers(vec![node])
        .with_controller_id(NODE)
        .with_topics(topics.collect())
}

fn partitions_of(topic: &Topic) -> Vec<metadata_response::MetadataResponsePartition> {
    let led = metadata_response::MetadataResponsePartition::default().with_leader_id(NODE);
    let led = led.with_replica_nodes(vec![NODE]).with_isr_nodes(vec![NODE]);
    (0..topic.partition_count()).map(|index| led.clone().with_partition_index(index)).collect()
}

fn find_coordinator(address: SocketAddr) -> FindCoordinatorResponse {
    let response = FindCoordinatorResponse::default().with_node_id(NODE);
    response.with_host(address.ip().to_string().into()).with_port(address.port().into())
}

async fn produce(broker: &Broker, call: &Call, request: ProduceRequest) -> io::Result<Bytes> {
    let transactional_id = request.transactional_id.as_ref().map(|id| id.as_bytes());
    let params = ProduceParams { version: call.version, acks: request.acks, transactional_id };
    let mut partitions = Vec::new();
    for topic in &request.topic_data {
        for data in &topic.partition_data {
            let records = data.records.as_deref().unwrap_or_default();
            partitions.push(ProducePartition { topic: &topic.name, partition: data.index, records });
        }
    }
    let mut appended = broker.produce(&params, &partitions).await.into_iter();

    // Without replicas, an `Ack` waits only for the disk, so it needs no timeout.
    let mut response = ProduceResponse::default();
    for topic in &request.topic_data {
        let mut results = produce_response::TopicProduceResponse::default().with_name(topic.name.clone());
        for (data, appended) in topic.partition_data.iter().zip(&mut appended) {
            let acknowledged = async { appended?.await }.await;
            let result = produce_response::PartitionProduceResponse::default().with_index(data.index);
            results.partition_responses.push(match acknowledged {
                Ok(info) => result
                    .with_base_offset(info.first_offset.0)
                    .with_log_append_time_ms(info.append_time_ms.unwrap_or(-1))
                    .with_log_start_offset(info.log_start_offset.0),
                // With acks=0 there is no response, so only a closed connection tells the client.
                Err(error) if request.acks == 0 => return Err(error.into()),
                Err(_) => result.with_base_offset(-1).with_error_code(call.code(&acknowledged)),
            });
        }
        response.responses.push(results);
    }
    if request.acks == 0 { Ok(Bytes::new()) } else { call.reply(response) }
}

async fn fetch(broker: &Broker, call: &Call, request: FetchRequest) -> FetchResponse {
    if request.session_id != 0 && request.session_epoch > 0 {
        return FetchResponse::default().with_error_code(ResponseError::FetchSessionIdNotFound.code());
    }
    let max_bytes = request.max_bytes.min(FETCH_BYTES_MAX);
    let params =
        FetchParams { isolation_level: request.isolation_level, min_bytes: request.min_bytes, max_bytes };
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(topic.partitions.iter().map(|wanted| FetchPartition {
            topic: &topic.topic,
            partition: wanted.partition,
            current_leader_epoch: wanted.current_leader_epoch,
            fetch_offset: wanted.fetch_offset,
            last_fetched_epoch: wanted.last_fetched_epoch,
            partition_max_bytes: wanted.partition_max_bytes,
        }));
    }
    let max_wait = tokio::time::sleep(Duration::from_millis(request.max_wait_ms.clamp(0, 30_000) as u64));
    let mut results = broker.fetch(&params, &partitions, max_wait).await.into_iter();

    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
            let data = fetch_response::PartitionData::default().with_partition_index(wanted.partition);
            let data = data.with_error_code(call.code(&result));
            match result {
                Ok(fetched) => with_records(data, fetched),
                Err(_) => data.with_high_watermark(-1),
            }
        });
        let response = fetch_response::FetchableTopicResponse::default();
        response.with_partitions(partitions.collect()).with_topic(topic.topic)
    });
    FetchResponse::default().with_responses(topics.collect())
}

fn with_records(
    mut data: fetch_response::PartitionData,
    fetched: FetchedPartition,
) -> fetch_response::PartitionData {
    data.high_watermark = fetched.offsets.high_watermark.0;
    data.last_stable_offset = fetched.offsets.last_stable_offset.0;
    data.log_start_offset = fetched.offsets.log_start_offset.0;
    if let Some(end) = fetched.diverging_epoch {
        data.diverging_epoch.epoch = end.epoch;
        data.diverging_epoch.end_offset = end.end_offset.0;
    }
    data.aborted_transactions = fetched.aborted_transactions.map(|transactions| {
        let entries = transactions.iter().map(|aborted| {
            let entry =
                fetch_response::AbortedTransaction::default().with_first_offset(aborted.first_offset.0);
            entry.with_producer_id(aborted.producer_id.0.into())
        });
        entries.collect()
    });
    // The records are a `Region` of the mapped segment. `from_owner` shares it without a copy.
    data.with_records(Some(Bytes::from_owner(fetched.records)))
}

fn list_offsets(broker: &Broker, call: &Call, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let isolation_level = request.isolation_level;
    let params =
        ListOffsetsParams { version: call.version, replica_id: request.replica_id.0, isolation_level };
    let mut partitions = Vec::new();
    for topic in &request.topics {
        partitions.extend(topic.partitions.iter().map(|wanted| ListOffsetsPartition {
            topic: &topic.name,
            partition: wanted.partition_index,
            current_leader_epoch: wanted.current_leader_epoch,
            timestamp: wanted.timestamp,
        }));
    }
    let mut results = block_in_place(|| broker.list_offsets(&params, &partitions)).into_iter();

    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(wanted, result)| {
            let entry = list_offsets_response::ListOffsetsPartitionResponse::default();
            let entry =
                entry.with_partition_index(wanted.partition_index).with_error_code(call.code(&result));
            let Ok(Some(found)) = result else { return entry };
            let entry = entry.with_offset(found.offset.0).with_timestamp(found.timestamp);
            entry.with_leader_epoch(found.leader_epoch.unwrap_or(-1))
        });
        let response = list_offsets_response::ListOffsetsTopicResponse::default();
        response.with_partitions(partitions.collect()).with_name(topic.name)
    });
    ListOffsetsResponse::default().with_topics(topics.collect())
}

async fn init_producer_id(
    broker: &Broker,
    call: &Call,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let id = request.transactional_id.as_ref().map(|id| id.as_bytes());
    let mut fields = redrive::InitProducerIdRequest::new(request.transaction_timeout_ms);
    fields.producer = producer(request.producer_id, request.producer_epoch);
    let result = broker.init_producer_id(id, &fields).await;

    let response = InitProducerIdResponse::default().with_error_code(call.code(&result));
    let next = result.unwrap_or(ProducerIdAndEpoch::NONE);
    response.with_producer_id(next.producer_id.0.into()).with_producer_epoch(next.producer_epoch)
}

async fn add_partitions(
    broker: &Broker,
    call: &Call,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let id = request.v3_and_below_transactional_id.as_bytes();
    let producer = producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let mut partitions = Vec::new();
    for topic in &request.v3_and_below_topics {
        partitions.extend(topic.partitions.iter().map(|index| (topic.name.as_str(), *index)));
    }
    let mut results = broker.add_partitions_to_txn(id, producer, &partitions, call.version).await.into_iter();

    let topics = request.v3_and_below_topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().zip(&mut results).map(|(index, result)| {
            let entry = add_partitions_to_txn_response::AddPartitionsToTxnPartitionResult::default();
            entry.with_partition_index(*index).with_partition_error_code(call.code(&result))
        });
        let response = add_partitions_to_txn_response::AddPartitionsToTxnTopicResult::default();
        response.with_results_by_partition(partitions.collect()).with_name(topic.name)
    });
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(topics.collect())
}

async fn end_transaction(broker: &Broker, call: &Call, request: EndTxnRequest) -> EndTxnResponse {
    let id = request.transactional_id.as_bytes();
    let producer = producer(request.producer_id, request.producer_epoch);
    let version = TransactionVersion::of_end_txn(call.version);
    let result = broker.end_transaction(id, producer, request.committed, version).await;

    let response = EndTxnResponse::default().with_error_code(call.code(&result));
    let next = result.unwrap_or(ProducerIdAndEpoch::NONE);
    response.with_producer_id(next.producer_id.0.into()).with_producer_epoch(next.producer_epoch)
}

fn producer(id: ProducerId, producer_epoch: i16) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { producer_id: redrive::ProducerId(id.0), producer_epoch }
}
