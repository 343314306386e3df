//! Kafka's error codes, and the rules by which a request's API and version change them.

// API keys.
const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
const OFFSET_COMMIT: i16 = 8;
const OFFSET_FETCH: i16 = 9;
const INIT_PRODUCER_ID: i16 = 22;
const ADD_PARTITIONS_TO_TXN: i16 = 24;
const ADD_OFFSETS_TO_TXN: i16 = 25;
const END_TXN: i16 = 26;
const TXN_OFFSET_COMMIT: i16 = 28;
const DESCRIBE_TRANSACTIONS: i16 = 65;

macro_rules! error_codes {
    ($($name:ident = $code:literal,)*) => {
        $(pub(crate) const $name: i16 = $code;)*
        const NAMES: &[(i16, &str)] = &[$(($name, stringify!($name))),*];
    };
}

error_codes! {
    UNKNOWN_SERVER_ERROR = -1,
    NONE = 0,
    OFFSET_OUT_OF_RANGE = 1,
    CORRUPT_MESSAGE = 2,
    UNKNOWN_TOPIC_OR_PARTITION = 3,
    LEADER_NOT_AVAILABLE = 5,
    NOT_LEADER_OR_FOLLOWER = 6,
    REQUEST_TIMED_OUT = 7,
    MESSAGE_TOO_LARGE = 10,
    OFFSET_METADATA_TOO_LARGE = 12,
    NETWORK_EXCEPTION = 13,
    COORDINATOR_LOAD_IN_PROGRESS = 14,
    COORDINATOR_NOT_AVAILABLE = 15,
    NOT_COORDINATOR = 16,
    INVALID_TOPIC_EXCEPTION = 17,
    RECORD_LIST_TOO_LARGE = 18,
    NOT_ENOUGH_REPLICAS = 19,
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20,
    INVALID_REQUIRED_ACKS = 21,
    ILLEGAL_GENERATION = 22,
    INVALID_COMMIT_OFFSET_SIZE = 28,
    TOPIC_AUTHORIZATION_FAILED = 29,
    CLUSTER_AUTHORIZATION_FAILED = 31,
    INVALID_TIMESTAMP = 32,
    UNSUPPORTED_VERSION = 35,
    TOPIC_ALREADY_EXISTS = 36,
    INVALID_CONFIG = 40,
    INVALID_REQUEST = 42,
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43,
    POLICY_VIOLATION = 44,
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45,
    INVALID_PRODUCER_EPOCH = 47,
    INVALID_TXN_STATE = 48,
    INVALID_PRODUCER_ID_MAPPING = 49,
    INVALID_TRANSACTION_TIMEOUT = 50,
    CONCURRENT_TRANSACTIONS = 51,
    TRANSACTION_COORDINATOR_FENCED = 52,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53,
    OPERATION_NOT_ATTEMPTED = 55,
    KAFKA_STORAGE_ERROR = 56,
    GROUP_ID_NOT_FOUND = 69,
    FENCED_LEADER_EPOCH = 74,
    UNKNOWN_LEADER_EPOCH = 75,
    UNSUPPORTED_COMPRESSION_TYPE = 76,
    OFFSET_NOT_AVAILABLE = 78,
    INVALID_RECORD = 87,
    PRODUCER_FENCED = 90,
    INCONSISTENT_TOPIC_ID = 103,
    TRANSACTIONAL_ID_NOT_FOUND = 105,
    TRANSACTION_ABORTABLE = 120,
    INVALID_REGULAR_EXPRESSION = 128,
}

/// Returns the protocol code for the name of a Kafka error that this crate uses, or −1 (UNKNOWN_SERVER_ERROR) for any
/// other name.
pub fn error_code(name: &str) -> i16 {
    NAMES.iter().find(|(_, known)| *known == name).map_or(UNKNOWN_SERVER_ERROR, |(code, _)| *code)
}

/// The inverse of [`error_code`]. A code that this crate does not use gives "UNKNOWN_SERVER_ERROR".
pub(crate) fn error_name(code: i16) -> &'static str {
    NAMES.iter().find(|(known, _)| *known == code).map_or("UNKNOWN_SERVER_ERROR", |(_, name)| *name)
}

/// Replaces an error code that a client does not expect in response to this API key and version.
///
/// [`StoreError::error_code_for`](crate::StoreError::error_code_for) applies these rules. Call this function for the
/// codes of your own errors, such as a group coordinator's.
///
/// | request | code | replacement |
/// |---|---|---|
/// | Produce | COORDINATOR_LOAD_IN_PROGRESS (14), COORDINATOR_NOT_AVAILABLE (15) | NOT_ENOUGH_REPLICAS (19) |
/// | Produce before v12 | CONCURRENT_TRANSACTIONS (51) | NOT_ENOUGH_REPLICAS (19), which every producer retries |
/// | Produce | NOT_COORDINATOR (16) | NOT_LEADER_OR_FOLLOWER (6), because the coordinator is in the same store |
/// | Produce before v4, Fetch before v6 | KAFKA_STORAGE_ERROR (56) | NOT_LEADER_OR_FOLLOWER (6) |
/// | Produce before v11, TxnOffsetCommit before v4 | TRANSACTION_ABORTABLE (120) | INVALID_TXN_STATE (48) |
/// | Produce, TxnOffsetCommit; InitProducerId before v4 | PRODUCER_FENCED (90) | INVALID_PRODUCER_EPOCH (47) |
/// | AddPartitionsToTxn, AddOffsetsToTxn and EndTxn before v2 | PRODUCER_FENCED (90) | INVALID_PRODUCER_EPOCH (47) |
/// | requests to a coordinator | NOT_LEADER_OR_FOLLOWER (6), KAFKA_STORAGE_ERROR (56) | NOT_COORDINATOR (16) |
/// | offset requests | UNKNOWN_TOPIC_OR_PARTITION (3) for the coordinator's topic | COORDINATOR_NOT_AVAILABLE (15) |
/// | offset requests | MESSAGE_TOO_LARGE (10), RECORD_LIST_TOO_LARGE (18) | INVALID_COMMIT_OFFSET_SIZE (28) |
/// | OffsetCommit before v9, TxnOffsetCommit before v6 | GROUP_ID_NOT_FOUND (69) | ILLEGAL_GENERATION (22) |
/// | TxnOffsetCommit | CONCURRENT_TRANSACTIONS (51) | COORDINATOR_NOT_AVAILABLE (15) |
/// | TxnOffsetCommit before v2 | COORDINATOR_LOAD_IN_PROGRESS (14) | COORDINATOR_NOT_AVAILABLE (15) |
///
/// The offset requests are OffsetCommit, OffsetFetch and TxnOffsetCommit.
///
/// With [`StoreError::Unverified`](crate::StoreError::Unverified), the coordinator may be on another broker. Produce then
/// gets 19 for NOT_COORDINATOR and NETWORK_EXCEPTION (13), and TxnOffsetCommit gets 14 for the latter.
pub fn error_code_for(code: i16, api_key: i16, version: i16) -> i16 {
    match api_key {
        PRODUCE => for_produce(code, version),
        FETCH if code == KAFKA_STORAGE_ERROR && version < 6 => NOT_LEADER_OR_FOLLOWER,
        INIT_PRODUCER_ID if code == PRODUCER_FENCED && version < 4 => INVALID_PRODUCER_EPOCH,
        ADD_PARTITIONS_TO_TXN | ADD_OFFSETS_TO_TXN | END_TXN if code == PRODUCER_FENCED && version < 2 => {
            INVALID_PRODUCER_EPOCH
        }
        INIT_PRODUCER_ID | ADD_PARTITIONS_TO_TXN | ADD_OFFSETS_TO_TXN | END_TXN | DESCRIBE_TRANSACTIONS => {
            for_coordinator(code)
        }
        OFFSET_COMMIT if code == GROUP_ID_NOT_FOUND && version < 9 => ILLEGAL_GENERATION,
        OFFSET_COMMIT | OFFSET_FETCH => for_offsets(code),
        TXN_OFFSET_COMMIT => for_txn_offset_commit(code, version),
        _ => code,
    }
}

/// Like [`error_code_for`], for the answer of a transaction coordinator that may be on another broker.
pub(crate) fn for_unverified(code: i16, api_key: i16, version: i16) -> i16 {
    // The client has come to the right broker, so it should retry here.
    let code = match (api_key, code) {
        (PRODUCE, NOT_COORDINATOR | NETWORK_EXCEPTION) => NOT_ENOUGH_REPLICAS,
        (TXN_OFFSET_COMMIT, NETWORK_EXCEPTION) => COORDINATOR_LOAD_IN_PROGRESS,
        _ => code,
    };
    error_code_for(code, api_key, version)
}

fn for_produce(code: i16, version: i16) -> i16 {
    match code {
        // The coordinator and the partition's leader are the same broker, so the client must look for a new leader.
        NOT_COORDINATOR => NOT_LEADER_OR_FOLLOWER,
        KAFKA_STORAGE_ERROR if version < 4 => NOT_LEADER_OR_FOLLOWER,
        // Producers do not retry a coordinator's errors.
        COORDINATOR_LOAD_IN_PROGRESS | COORDINATOR_NOT_AVAILABLE => NOT_ENOUGH_REPLICAS,
        CONCURRENT_TRANSACTIONS if version < 12 => NOT_ENOUGH_REPLICAS,
        TRANSACTION_ABORTABLE if version < 11 => INVALID_TXN_STATE,
        PRODUCER_FENCED => INVALID_PRODUCER_EPOCH,
        code => code,
    }
}

/// A coordinator whose log has stopped sends its clients to another coordinator.
pub(crate) fn for_coordinator(code: i16) -> i16 {
    match code {
        NOT_LEADER_OR_FOLLOWER | KAFKA_STORAGE_ERROR => NOT_COORDINATOR,
        code => code,
    }
}

/// Translates the errors of `__consumer_offsets`, which the client does not know about.
fn for_offsets(code: i16) -> i16 {
    match code {
        UNKNOWN_TOPIC_OR_PARTITION => COORDINATOR_NOT_AVAILABLE,
        MESSAGE_TOO_LARGE | RECORD_LIST_TOO_LARGE => INVALID_COMMIT_OFFSET_SIZE,
        code => for_coordinator(code),
    }
}

fn for_txn_offset_commit(code: i16, version: i16) -> i16 {
    match code {
        GROUP_ID_NOT_FOUND if version < 6 => ILLEGAL_GENERATION,
        PRODUCER_FENCED => INVALID_PRODUCER_EPOCH,
        TRANSACTION_ABORTABLE if version < 4 => INVALID_TXN_STATE,
        CONCURRENT_TRANSACTIONS => COORDINATOR_NOT_AVAILABLE,
        // Old clients do not retry during a load (KAFKA-7296).
        COORDINATOR_LOAD_IN_PROGRESS if version < 2 => COORDINATOR_NOT_AVAILABLE,
        code => for_offsets(code),
    }
}
