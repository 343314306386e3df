//! Kafka's error codes, listed independently of the engine's table.

use redrive::coordinator::AppendFailure;

macro_rules! error_codes {
    ($($name:ident = $code:literal,)*) => {
        $(pub(crate) const $name: i16 = $code;)*
        const ALL: &[(&str, i16)] = &[$((stringify!($name), $name)),*];
    };
}

error_codes! {
    UNKNOWN_SERVER_ERROR = -1,
    NO_ERROR = 0,
    CORRUPT_MESSAGE = 2,
    UNKNOWN_TOPIC_OR_PARTITION = 3,
    NOT_LEADER_OR_FOLLOWER = 6,
    REQUEST_TIMED_OUT = 7,
    MESSAGE_TOO_LARGE = 10,
    COORDINATOR_LOAD_IN_PROGRESS = 14,
    COORDINATOR_NOT_AVAILABLE = 15,
    NOT_COORDINATOR = 16,
    RECORD_LIST_TOO_LARGE = 18,
    NOT_ENOUGH_REPLICAS = 19,
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20,
    INVALID_REQUIRED_ACKS = 21,
    UNSUPPORTED_VERSION = 35,
    INVALID_REQUEST = 42,
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43,
    INVALID_PRODUCER_EPOCH = 47,
    INVALID_TXN_STATE = 48,
    INVALID_PRODUCER_ID_MAPPING = 49,
    INVALID_TRANSACTION_TIMEOUT = 50,
    CONCURRENT_TRANSACTIONS = 51,
    TRANSACTION_COORDINATOR_FENCED = 52,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53,
    KAFKA_STORAGE_ERROR = 56,
    PRODUCER_FENCED = 90,
    POSITION_OUT_OF_RANGE = 99,
    UNKNOWN_TOPIC_ID = 100,
}

pub(crate) fn append_failure(name: &str) -> AppendFailure {
    let &(name, code) =
        ALL.iter().find(|error| error.0 == name).unwrap_or_else(|| panic!("unknown error {name}"));
    AppendFailure { name, code }
}

pub(crate) fn code_of(name: &str) -> i16 {
    append_failure(name).code
}
