//! Real clients on three stores with spread leaders: the engine's example cluster, behind the example broker's
//! handlers.
//!
//! Each [`Node`] has a store on a simulated disk, and a socket. Two clients run one transaction for each line of their
//! input, while their coordinator repeatedly loses power. In the end, every replica of every partition must have each
//! committed value exactly once.

#[path = "../../../../engine/examples/cluster.rs"]
mod example;

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::{env, io};

use bytes::Bytes;
use kafka_protocol::messages::*;
use redrive::coordinator::{MarkerSender, PartitionLeader};
use redrive::testing::{CrashFault, CrashStorage};
use redrive::{Store, TopicPartition, block_on};
use redrive_kafka::Kafka;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use self::example::Cluster;
use crate::harness::eventually;
use crate::mini_broker::example::{Call, api_versions, respond};
use crate::mini_broker::free_address;
use crate::programs::{Program, join};
use crate::versions::API_VERSIONS_WITH_SOFTWARE_NAME;

const DEATHS: usize = 10;
const TRANSACTIONS_PER_DEATH: usize = 30;
/// The transactional ids of the Java client and of librdkafka. They have the same coordinator.
const IDS: [&str; 2] = ["client-0", "client-3"];

/// Answers the clients of one node.
#[derive(Clone)]
struct Handlers {
    cluster: Arc<Cluster>,
    store: Store,
    addresses: [SocketAddr; 3],
}

impl Handlers {
    async fn serve(self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        loop {
            let mut frame = vec![0; stream.read_u32().await? as usize];
            stream.read_exact(&mut frame).await?;
            let response = self.respond(stream.local_addr()?, Call::new(frame.into())).await?;
            stream.write_all(&response).await?;
        }
    }

    /// Replaces only the handlers that describe the cluster.
    async fn respond(&self, address: SocketAddr, call: Call) -> io::Result<Bytes> {
        match ApiKey::try_from(call.key) {
            Ok(ApiKey::Metadata) => call.reply(self.metadata()),
            Ok(ApiKey::FindCoordinator) => {
                let id = call.decode::<FindCoordinatorRequest>()?.key;
                let node = coordinator(&self.store, &id);
                let response = FindCoordinatorResponse::default().with_node_id(BrokerId(node as i32));
                call.reply(
                    response.with_host("127.0.0.1".into()).with_port(self.addresses[node].port().into()),
                )
            }
            // This version of the response also lists features. With this one, Java uses transaction version 2.
            Ok(ApiKey::ApiVersions) if call.version == API_VERSIONS_WITH_SOFTWARE_NAME => {
                let feature = api_versions_response::FinalizedFeatureKey::default()
                    .with_name("transaction.version".into());
                let feature = feature.with_min_version_level(2).with_max_version_level(2);
                call.reply(
                    api_versions().with_finalized_features_epoch(1).with_finalized_features(vec![feature]),
                )
            }
            _ => respond(&self.store, address, call).await,
        }
    }

    fn metadata(&self) -> MetadataResponse {
        let mut response = MetadataResponse::default();
        let mut orders =
            metadata_response::MetadataResponseTopic::default().with_name(Some(TopicName("orders".into())));

        // The topic has as many partitions as the cluster has nodes.
        for (address, number) in self.addresses.iter().zip(0..) {
            let node = metadata_response::MetadataResponseBroker::default().with_node_id(BrokerId(number));
            response.brokers.push(node.with_host("127.0.0.1".into()).with_port(address.port().into()));

            let PartitionLeader::Broker(leader) = self.cluster.leader(&TopicPartition::new("orders", number))
            else {
                unreachable!("every partition has a leader before the clients start")
            };
            let partition =
                metadata_response::MetadataResponsePartition::default().with_partition_index(number);
            orders.partitions.push(partition.with_leader_id(BrokerId(leader)));
        }
        response.with_topics(vec![orders])
    }
}

/// The node that coordinates an id.
fn coordinator(store: &Store, id: &str) -> usize {
    store.broker().coordinator().find_coordinator("", id.as_bytes()).unwrap() as usize
}

struct Node {
    storage: CrashStorage,
    store: Store,
    /// Owns the sockets.
    runtime: Runtime,
}

impl Node {
    fn start(
        cluster: &Arc<Cluster>,
        addresses: [SocketAddr; 3],
        number: usize,
        storage: CrashStorage,
    ) -> Self {
        let options =
            Store::options().storage(Arc::new(storage.clone())).set("log.index.size.max.bytes", 4096);
        let store = cluster.start(number as i32, options, Path::new("/data")).unwrap();

        let handlers = Handlers { cluster: cluster.clone(), store: store.clone(), addresses };
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind(addresses[number])).unwrap();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(handlers.clone().serve(stream));
            }
        });
        Self { storage, store, runtime }
    }

    /// Returns the disk with only a random part of its unsynced writes.
    fn cut_power(self, seed: u64) -> CrashStorage {
        drop(self.runtime);
        self.storage.set_fault(self.storage.operations(), CrashFault::Stop);
        // This only ends the store's threads, because the disk takes no more writes.
        assert!(self.store.close().is_err());
        self.storage.power_loss(seed);
        self.storage
    }
}

/// The value of a client's transaction. Its first word tells the client how to end the transaction: two of
/// every seven abort.
fn value(id: &str, number: usize) -> String {
    format!("{}-{id}-{number}", if number % 7 >= 5 { "abort" } else { "commit" })
}

/// The sorted values of all transactions that the clients are told to commit.
fn committed_values() -> Vec<String> {
    let total = DEATHS * TRANSACTIONS_PER_DEATH;
    let mut values = Vec::from_iter(IDS.iter().flat_map(|id| (0..total).map(|number| value(id, number))));
    values.retain(|value| value.starts_with("commit"));
    values.sort();
    values
}

/// Gives each client these transactions to run.
fn send(clients: &mut [Program], numbers: Range<usize>) {
    for (client, id) in clients.iter_mut().zip(IDS) {
        client.write(&String::from_iter(numbers.clone().map(|number| value(id, number) + "\n")));
    }
}

/// Waits until each client has ended that many transactions since its start.
fn wait_for_ended(clients: &mut [Program], count: usize) {
    for client in clients {
        eventually("a client's transactions", || {
            assert!(client.is_running(), "{}", client.printed());
            client.printed().lines().filter(|line| line.starts_with("ended ")).count() >= count
        });
    }
}

#[test]
fn the_example_cluster_completes_the_commit_of_a_dead_coordinator() {
    example::main().unwrap();
}

#[test]
#[ignore = "is slow and needs Java and librdkafka; run by .ci/deep clients"]
fn java_and_librdkafka_commit_exactly_once_while_the_coordinator_dies_ten_times() {
    let kafka = Kafka::for_test();
    let classes = tempfile::tempdir().unwrap();
    kafka.compile_strictly(&["../clients/Transact.java"], classes.path()).unwrap();
    let installed =
        env::var("REDRIVE_CLIENTS").expect("REDRIVE_CLIENTS names the directory of tests/clients/install.sh");

    let runtime = Runtime::new().unwrap();
    let cluster = runtime.block_on(async { Cluster::new() });
    let addresses = [(); 3].map(|()| free_address());
    let mut nodes =
        Vec::from_iter((0..3).map(|number| Node::start(&cluster, addresses, number, CrashStorage::new(0))));

    let bootstrap = join(&addresses);
    let mut python = Command::new(format!("{installed}/venv/bin/python"));
    let mut clients = [
        Program::spawn(kafka.java(&[classes.path()]).args(["Transact", &bootstrap, IDS[0]])),
        Program::spawn(python.args([&format!("{installed}/transact.py"), &bootstrap, IDS[1]])),
    ];

    for death in 0..DEATHS {
        // The first half of the transactions runs without a fault.
        let victim = coordinator(&nodes[0].store, IDS[0]);
        let first = death * TRANSACTIONS_PER_DEATH;
        let end = first + TRANSACTIONS_PER_DEATH;
        let middle = first.midpoint(end);
        send(&mut clients, first..middle);
        wait_for_ended(&mut clients, middle);

        // Transaction version 2 bumps the epoch with each transaction, so the epoch shows a client's version.
        let broker = nodes[victim].store.broker();
        let describe = |id: &str| block_on(broker.describe_transaction(id.as_bytes())).unwrap();
        let has_epoch_bumps = IDS.map(|id| describe(id).producer().producer_epoch as usize >= middle);
        assert_eq!(has_epoch_bumps, [true, false], "only Java uses transaction version 2");
        eventually("the markers", || IDS.iter().all(|id| !describe(id).state().is_pending_completion()));

        // Every second death comes between a decision and its markers, and the others at any moment.
        cluster.loses_markers.store(death % 2 == 0, SeqCst);
        send(&mut clients, middle..end);
        wait_for_ended(&mut clients, middle + 1);
        println!("broker {victim} dies in {:?}", IDS.map(|id| describe(id).state()));

        let storage = nodes.remove(victim).cut_power(death as u64);
        cluster.loses_markers.store(false, SeqCst);
        cluster.fail_over(victim as i32).unwrap();

        // The node returns, and catches up before the next death.
        nodes.insert(victim, Node::start(&cluster, addresses, victim, storage));
        wait_for_ended(&mut clients, end);
        eventually("all replicas", || {
            cluster.in_sync.lock().values().all(|in_sync| in_sync.followers.len() == 2)
        });
    }
    for client in &mut clients {
        client.finish().unwrap();
    }

    let expected = committed_values();
    for node in &nodes {
        assert_each_partition_has(&node.store, &expected);
    }
    println!("{} commits appear once in every replica", expected.len());

    for node in &nodes {
        node.store.close().unwrap();
    }
}

/// Waits until no transaction is open, and compares the sorted committed values of each partition.
fn assert_each_partition_has(store: &Store, expected: &[String]) {
    let orders = store.get_topic("orders").unwrap();
    for partition in 0..orders.partition_count() {
        let read = || -> Vec<String> {
            let records = orders.read_committed(partition, ..).unwrap().map(Result::unwrap);
            records.map(|record| String::from_utf8_lossy(record.value().unwrap()).into_owned()).collect()
        };
        eventually("the last markers", || {
            let offsets = orders.partition(partition).unwrap().offsets();
            offsets.last_stable_offset == offsets.log_end_offset && read().len() >= expected.len()
        });

        let mut values = read();
        values.sort();
        assert_eq!(values, expected);
    }
}
