//! Request versions by name. A test names a version if the answer depends on it, or to cover an older encoding.
//!
//! `API_WITH_FEATURE` is the first version that has the feature, and `API_WITHOUT_FEATURE` the last that lacks it.
//! `FENCED` stands for the error PRODUCER_FENCED (KIP-588), `ABORTABLE` for the error TRANSACTION_ABORTABLE, and
//! `IMPLICIT_ADD` for a request that adds its own partition to the transaction (both KIP-890).

use kafka_protocol::messages::*;
use kafka_protocol::protocol::Request;

pub(crate) trait DefaultVersion: Request {
    /// The version that a test sends unless it names another.
    const DEFAULT_VERSION: i16;
}

macro_rules! default_versions {
    ($($request:ty => $version:literal,)*) => {
        $(impl DefaultVersion for $request {
            const DEFAULT_VERSION: i16 = $version;
        })*
    };
}

default_versions! {
    AddOffsetsToTxnRequest => 3,
    AddPartitionsToTxnRequest => 3,
    ApiVersionsRequest => 4,
    CreatePartitionsRequest => 3,
    CreateTopicsRequest => 7,
    DeleteGroupsRequest => 2,
    DeleteRecordsRequest => 2,
    DeleteTopicsRequest => 5,
    DescribeClusterRequest => 2,
    DescribeConfigsRequest => 4,
    DescribeGroupsRequest => 5,
    DescribeTransactionsRequest => 0,
    EndTxnRequest => 5,
    FetchRequest => 12,
    FindCoordinatorRequest => 3,
    HeartbeatRequest => 4,
    InitProducerIdRequest => 5,
    JoinGroupRequest => 9,
    LeaveGroupRequest => 5,
    ListGroupsRequest => 5,
    ListOffsetsRequest => 7,
    ListTransactionsRequest => 2,
    MetadataRequest => 12,
    OffsetCommitRequest => 9,
    OffsetDeleteRequest => 0,
    OffsetFetchRequest => 9,
    OffsetForLeaderEpochRequest => 4,
    ProduceRequest => 12,
    SyncGroupRequest => 5,
    TxnOffsetCommitRequest => 5,
    WriteTxnMarkersRequest => 1,
}

// Records.
pub(crate) const PRODUCE_OLDEST: i16 = 3;
pub(crate) const PRODUCE_WITH_ZSTD: i16 = 7;
pub(crate) const PRODUCE_WITHOUT_ABORTABLE: i16 = 10;
pub(crate) const PRODUCE_WITH_ABORTABLE: i16 = 11;
pub(crate) const PRODUCE_WITH_IMPLICIT_ADD: i16 = 12;
pub(crate) const FETCH_OLDEST: i16 = 4;
pub(crate) const FETCH_WITH_SESSIONS: i16 = 7;
pub(crate) const FETCH_WITH_LEADER_EPOCH: i16 = 9;
pub(crate) const FETCH_WITH_LAST_FETCHED_EPOCH: i16 = 12;
pub(crate) const FETCH_WITH_TOPIC_IDS: i16 = 13;
pub(crate) const LIST_OFFSETS_WITH_LEADER_EPOCH: i16 = 4;
pub(crate) const LIST_OFFSETS_WITH_MAX_TIMESTAMP: i16 = 7;

// Topics and the cluster.
pub(crate) const API_VERSIONS_OLDEST: i16 = 0;
pub(crate) const API_VERSIONS_WITH_SOFTWARE_NAME: i16 = 3;
/// In this version, an empty list asks for all topics.
pub(crate) const METADATA_OLDEST: i16 = 0;
/// From this version on, a null list asks for all topics, and an empty list for none.
pub(crate) const METADATA_WITH_NULL_TOPICS: i16 = 1;
pub(crate) const METADATA_WITHOUT_TOPIC_IDS: i16 = 9;
pub(crate) const METADATA_WITH_TOPIC_IDS: i16 = 10;
pub(crate) const CREATE_TOPICS_WITH_BROKER_DEFAULTS: i16 = 4;
pub(crate) const CREATE_TOPICS_WITHOUT_IDS: i16 = 6;
pub(crate) const DELETE_TOPICS_OLDEST: i16 = 1;
pub(crate) const DELETE_TOPICS_WITHOUT_IDS: i16 = 5;
pub(crate) const DELETE_TOPICS_WITH_IDS: i16 = 6;
pub(crate) const FIND_COORDINATOR_WITH_KEY_TYPE: i16 = 1;

// Transactions.
pub(crate) const INIT_PRODUCER_ID_OLDEST: i16 = 0;
pub(crate) const INIT_PRODUCER_ID_WITH_EPOCH: i16 = 3;
pub(crate) const INIT_PRODUCER_ID_WITH_FENCED: i16 = 4;
pub(crate) const ADD_PARTITIONS_OLDEST: i16 = 0;
pub(crate) const ADD_PARTITIONS_WITH_FENCED: i16 = 2;
pub(crate) const ADD_OFFSETS_WITHOUT_FENCED: i16 = 1;
pub(crate) const ADD_OFFSETS_WITH_FENCED: i16 = 2;
pub(crate) const END_TXN_WITH_FENCED: i16 = 2;
pub(crate) const END_TXN_WITHOUT_ABORTABLE: i16 = 3;
pub(crate) const END_TXN_WITH_EPOCH_BUMP: i16 = 5;
pub(crate) const TXN_OFFSET_COMMIT_OLDEST: i16 = 0;
pub(crate) const TXN_OFFSET_COMMIT_WITHOUT_ABORTABLE: i16 = 3;
pub(crate) const TXN_OFFSET_COMMIT_WITH_ABORTABLE: i16 = 4;
pub(crate) const TXN_OFFSET_COMMIT_WITH_IMPLICIT_ADD: i16 = 5;

// Groups. `NOT_FOUND` stands for the error GROUP_ID_NOT_FOUND.
pub(crate) const JOIN_GROUP_WITHOUT_SKIP_ASSIGNMENT: i16 = 8;
pub(crate) const LEAVE_GROUP_WITHOUT_MEMBER_LIST: i16 = 2;
pub(crate) const DESCRIBE_GROUPS_WITH_NOT_FOUND: i16 = 6;
/// The last version in which a client can choose the retention time.
pub(crate) const OFFSET_COMMIT_OWN_RETENTION: i16 = 4;
pub(crate) const OFFSET_COMMIT_WITHOUT_NOT_FOUND: i16 = 8;
pub(crate) const OFFSET_COMMIT_WITH_NOT_FOUND: i16 = 9;
pub(crate) const OFFSET_FETCH_WITHOUT_GROUP_LIST: i16 = 7;
