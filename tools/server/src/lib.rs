//! A small replicated Kafka endpoint for transactional clients, built on redrive.
//!
//! It is a reference for embedding [`redrive::Store`] in a broker. [`run`] is the whole program, and [`Server`] runs
//! it inside another one. See `docs/embedding/server.md`. `examples/mini_broker.rs` is a much smaller broker, without
//! replication or groups.
//!
//! # Consumer groups
//!
//! The first join or commit creates `__consumer_offsets`, with one partition. Members receive an assignment only after
//! its record is replicated. After a failover, they therefore continue without a rebalance, and stale members' commits
//! are still fenced (KIP-447).
//!
//! Unlike in Kafka, an empty group's rebalance is delayed only for consumers that were sent MEMBER_ID_REQUIRED
//! (KIP-394), and by at most 3 s.
//!
//! Offsets expire by Kafka's rules after `--offsets-retention-ms` (7 days). Unlike in Kafka, an empty group's offset
//! also lasts that long after its own commit.
//!
//! # Held requests
//!
//! So that clients need not back off, the server holds a request for up to `redrive.hold.max.ms` (3 s). Later requests
//! on the same connection wait for it.
//!
//! | waiting for | requests | error after the limit |
//! |---|---|---|
//! | a coordinator load | those with a transactional id or group id, ListTransactions and ListGroups | `COORDINATOR_LOAD_IN_PROGRESS` (14) |
//! | the id's previous transaction | InitProducerId, AddPartitionsToTxn, EndTxn, Produce | `CONCURRENT_TRANSACTIONS` (51) |
//! | the creation, growth or deletion of a topic's partitions | Metadata for that topic | `LEADER_NOT_AVAILABLE` (5) |
//! | an election, or the node's catching up; for at least three election timeouts | Metadata, FindCoordinator, DescribeCluster, DescribeConfigs and topic changes | the connection is closed |
//!
//! Some requests return other codes instead, which `StoreError::error_code_for` lists. In place of error 14, Heartbeat
//! succeeds and SyncGroup gets `REBALANCE_IN_PROGRESS` (27).
//!
//! # Limits
//!
//! A malformed request closes only its own connection, and the log gives the peer and the reason.
//!
//! | limit | default | beyond it |
//! |---|---|---|
//! | `--max-connections` | 2,000, or fewer if descriptors are short: the limit on open files must also cover `redrive.max.open.files` and 128 others. A hard limit of 1,024 leaves 384 | new connections are closed |
//! | `--max-request-bytes` | 16 MiB, the maximum | the connection is closed before the request is read |
//! | fields and array elements in a request | 32,768 | the connection is closed |
//! | `--max-in-flight-bytes` | 256 MiB each for partial requests, whole requests, responses and long polls | fetches return less or sooner; frames above 4 KiB wait, and transfers slower than 128 KiB/s are then closed |
//! | unreplicated batches with `acks=0` | 8 MiB, or the in-flight limit if that is lower | the connection is not read until its batch is replicated |
//! | `--transfer-timeout-ms` | 30 s for one frame | the connection is closed |
//! | idle time; time to handle a request | 10 minutes; 2 minutes, except for a rebalance | the connection is closed |
//! | `--max-partitions` | 2,000 over all topics | `POLICY_VIOLATION` |
//! | `--max-transactional-id-bytes`; `--max-transactional-ids` | 512; 20 million, so up to 10 GB of ids | a new id gets `TRANSACTIONAL_ID_AUTHORIZATION_FAILED`; existing ids keep working |
//! | `--max-groups` | 10,000 | a new group gets `POLICY_VIOLATION` |
//! | `--max-group-members` | 1,000 in one group | `GROUP_MAX_SIZE_REACHED` |
//! | `--max-group-bytes` | 256 MiB each for all members and all offsets | `POLICY_VIOLATION`, except for replacing what a consumer has |
//! | a group id | 1,024 bytes | `INVALID_GROUP_ID` |
//! | an instance id or protocol name | 1,024 bytes | `INVALID_REQUEST` |
//! | a member's protocols | 32 | `INVALID_REQUEST` |
//! | a member's subscription | 1 MiB | `MESSAGE_TOO_LARGE` |
//! | a group's record | 1 MiB | `UNKNOWN_SERVER_ERROR` |
//! | an offset's metadata | 4 KiB | `OFFSET_METADATA_TOO_LARGE` |
//! | `session.timeout.ms` | from `--min-session-timeout-ms` (6 s) to 30 minutes | `INVALID_SESSION_TIMEOUT` |
//!
//! Beyond the in-flight limit, each worker thread can decompress one batch of up to 256 MiB.
//!
//! From 48 KiB for a partition, a response's records are sent from their segment. They count towards the in-flight
//! limit, and hold no descriptor. Until the socket has taken them, deleting that segment frees no disk space, and
//! truncating it makes a copy.
//!
//! # APIs
//!
//! Only these APIs are advertised. Any other request closes its connection, as in Kafka. No response has authorized
//! operations.
//!
//! | API | versions | notes |
//! |---|---|---|
//! | ApiVersions | 0–4 | reports `transaction.version`, by default 2 |
//! | Metadata | 0–13 | current on every node; creates missing topics if the client allows it |
//! | CreateTopics | 2–7 | rejects unknown properties, and more replicas than there are nodes |
//! | CreatePartitions; DeleteTopics; DeleteRecords | 0–3; 1–6; 0–2 | not for internal topics; DeleteRecords needs `cleanup.policy=delete` |
//! | DescribeCluster; DescribeConfigs | 0–2; 1–4 | properties are read-only, and have no types or documentation |
//! | OffsetForLeaderEpoch | 2–4 | |
//! | FindCoordinator | 0–5 | returns the leader |
//! | InitProducerId | 0–5 | no two-phase commit |
//! | AddPartitionsToTxn; AddOffsetsToTxn; TxnOffsetCommit | 0–3; 0–4; 0–5 | |
//! | EndTxn | 0–5 | responds once the decision is durable, and the markers follow |
//! | Produce | 3–12 | `acks=1` and `acks=all` both wait until a majority has synced |
//! | Fetch | 4–12 | both isolation levels; waits up to 30 s and returns up to 16 MiB; no sessions |
//! | ListOffsets | 1–7 | earliest, latest, by timestamp and maximum timestamp; a follower answers replica id -2 |
//! | WriteTxnMarkers | 1 | for `kafka-transactions.sh abort`; a coordinator epoch above the current one gets INVALID_REQUEST |
//! | DescribeProducers, DescribeTransactions | 0 | |
//! | ListTransactions | 0–2 | fails instead of returning an incomplete list |
//! | JoinGroup; SyncGroup; Heartbeat; LeaveGroup | 0–9; 0–5; 0–4; 0–5 | with static members |
//! | OffsetCommit; OffsetFetch; OffsetDelete | 2–9; 1–9; 0 | |
//! | ListGroups; DescribeGroups; DeleteGroups | 0–5; 0–6; 0–2 | |
//!
//! Both transaction protocols (KIP-890) work at the same time. The request's version selects one.
//!
//! WriteTxnMarkers is an operator's tool. Use the producer epoch that DescribeProducers reports: a higher one fences
//! the coordinator's own marker, and leaves that transactional id in its Prepare state.
//!
//! # Disk space
//!
//! Deleting a topic needs space for the Raft log, so the server refuses other writes before its disk is full. It keeps
//! a *margin* of a sixteenth of the volume, but at least 2 MiB and at most 64 MiB. Clients retry both of the errors
//! below.
//!
//! | free space below | result |
//! |---|---|
//! | twice the margin | the node logs a warning, and removes deleted topics and segments without waiting for `file.delete.delay.ms` |
//! | the margin | Produce, CreateTopics and CreatePartitions get `KAFKA_STORAGE_ERROR` (56); consumers keep working |
//! | 1 MiB | JoinGroup, offset commits and InitProducerId with a transactional id get `COORDINATOR_NOT_AVAILABLE` (15) |
//!
//! Writes resume within a second after DeleteTopics, DeleteRecords or retention has freed space. A cluster takes about
//! an election timeout longer. Its leader also refuses these writes unless a majority of the nodes has its margin
//! free. A follower lags, so it also needs room for the records of about four election timeouts. A follower
//! outside that majority exits when its disk is full, and needs more space or replacing.
//!
//! A node exits if a write or sync fails, as when another program has filled the disk. Start it again, and if the disk
//! is full, delete a topic. The deletion uses the space of `redrive-reserve`, which the node writes again once there is
//! space. Free space is what `df` shows, so a user quota or a lack of inodes is not noticed in advance.

// A request passes from `server` through `connection` and `transfer` to `api`, whose handlers call the store, `groups`
// and `replication`.

// It has no code, and only selects the features of other dependencies.
use redrive_features as _;

mod api;
mod budget;
mod config;
mod connection;
mod descriptors;
mod groups;
mod listener;
mod metrics;
mod program;
mod replication;
mod response;
mod server;
mod transfer;

pub use config::Config;
pub use program::run;
pub use server::Server;
