//! Names for the numbers of Kafka's protocol.

// Error codes.
pub(crate) const UNKNOWN_SERVER_ERROR: i16 = -1;
pub(crate) const NO_ERROR: i16 = 0;
pub(crate) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(crate) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(crate) const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(crate) const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
pub(crate) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
pub(crate) const NOT_COORDINATOR: i16 = 16;
pub(crate) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub(crate) const GROUP_AUTHORIZATION_FAILED: i16 = 30;
pub(crate) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
pub(crate) const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
pub(crate) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
pub(crate) const SECURITY_DISABLED: i16 = 54;
pub(crate) const SASL_AUTHENTICATION_FAILED: i16 = 58;
pub(crate) const FENCED_LEADER_EPOCH: i16 = 74;
pub(crate) const UNKNOWN_TOPIC_ID: i16 = 100;
pub(crate) const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;

// The versions in which the tests send requests to real brokers.
pub(crate) const DESCRIBE_PRODUCERS_VERSION: i16 = 0;
pub(crate) const DESCRIBE_TRANSACTIONS_VERSION: i16 = 0;
pub(crate) const FETCH_VERSION: i16 = 12;
pub(crate) const FIND_COORDINATOR_VERSION: i16 = 3;
pub(crate) const INIT_PRODUCER_ID_VERSION: i16 = 4;
pub(crate) const LIST_OFFSETS_VERSION: i16 = 7;
pub(crate) const METADATA_VERSION: i16 = 12;
pub(crate) const OFFSET_COMMIT_VERSION: i16 = 8;
pub(crate) const OFFSET_FETCH_VERSION: i16 = 8;
pub(crate) const OFFSET_FOR_LEADER_EPOCH_VERSION: i16 = 4;
pub(crate) const PRODUCE_VERSION: i16 = 9;

// The timestamps that have a special meaning in ListOffsets.
pub(crate) const LATEST: i64 = -1;
pub(crate) const EARLIEST: i64 = -2;
pub(crate) const LARGEST_TIMESTAMP: i64 = -3;
pub(crate) const EARLIEST_LOCAL: i64 = -4;

// Isolation levels.
pub(crate) const READ_UNCOMMITTED: i8 = 0;
pub(crate) const READ_COMMITTED: i8 = 1;

// Special node ids.
pub(crate) const NO_LEADER: i32 = -1;
pub(crate) const CONSUMER_REPLICA_ID: i32 = -1;
/// A follower also answers a ListOffsets with this replica id.
pub(crate) const DEBUGGING_REPLICA_ID: i32 = -2;

// The pattern types of ACLs.
pub(crate) const LITERAL: i8 = 3;
pub(crate) const PREFIXED: i8 = 4;
