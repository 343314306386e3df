//! Numbers of Kafka's protocol. They are not imported from the engine, so that a wrong number there fails a test.

// API keys.
pub(super) const PRODUCE: i16 = 0;
pub(super) const FETCH: i16 = 1;
pub(super) const OFFSET_COMMIT: i16 = 8;
pub(super) const TXN_OFFSET_COMMIT: i16 = 28;

/// A version of Produce whose clients do not know [`TRANSACTION_ABORTABLE`].
pub(super) const PRODUCE_V9: i16 = 9;
/// The first version whose clients know that code.
pub(super) const PRODUCE_V11: i16 = 11;
/// The first version that adds its partitions to the transaction itself (KIP-890).
pub(super) const PRODUCE_V12: i16 = 12;

pub(super) const NO_BROKER_EPOCH: i64 = -1;

// Error codes.
pub(super) const UNKNOWN_SERVER_ERROR: i16 = -1;
pub(super) const NO_ERROR: i16 = 0;
pub(super) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(super) const CORRUPT_MESSAGE: i16 = 2;
pub(super) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(super) const LEADER_NOT_AVAILABLE: i16 = 5;
pub(super) const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(super) const REQUEST_TIMED_OUT: i16 = 7;
pub(super) const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
pub(super) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
pub(super) const NOT_COORDINATOR: i16 = 16;
pub(super) const NOT_ENOUGH_REPLICAS: i16 = 19;
pub(super) const ILLEGAL_GENERATION: i16 = 22;
pub(super) const INVALID_COMMIT_OFFSET_SIZE: i16 = 28;
pub(super) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub(super) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
pub(super) const INVALID_CONFIG: i16 = 40;
pub(super) const INVALID_PRODUCER_EPOCH: i16 = 47;
pub(super) const INVALID_TXN_STATE: i16 = 48;
pub(super) const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
pub(super) const CONCURRENT_TRANSACTIONS: i16 = 51;
pub(super) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
pub(super) const OPERATION_NOT_ATTEMPTED: i16 = 55;
pub(super) const KAFKA_STORAGE_ERROR: i16 = 56;
pub(super) const GROUP_ID_NOT_FOUND: i16 = 69;
pub(super) const FENCED_LEADER_EPOCH: i16 = 74;
pub(super) const OFFSET_NOT_AVAILABLE: i16 = 78;
pub(super) const PRODUCER_FENCED: i16 = 90;
pub(super) const INCONSISTENT_TOPIC_ID: i16 = 103;
pub(super) const TRANSACTION_ABORTABLE: i16 = 120;
