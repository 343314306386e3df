//! Kafka's error codes.

/// Returns the protocol code for the name of a Kafka error that a log can return, or −1
/// (UNKNOWN_SERVER_ERROR) for any other name.
pub fn error_code(name: &str) -> i16 {
    match name {
        "OFFSET_OUT_OF_RANGE" => 1,
        "CORRUPT_MESSAGE" => 2,
        "UNKNOWN_TOPIC_OR_PARTITION" => 3,
        "NOT_LEADER_OR_FOLLOWER" => 6,
        "MESSAGE_TOO_LARGE" => 10,
        "RECORD_LIST_TOO_LARGE" => 18,
        "INVALID_TIMESTAMP" => 32,
        "UNSUPPORTED_FOR_MESSAGE_FORMAT" => 43,
        "OUT_OF_ORDER_SEQUENCE_NUMBER" => 45,
        "INVALID_PRODUCER_EPOCH" => 47,
        "INVALID_TXN_STATE" => 48,
        "TRANSACTION_COORDINATOR_FENCED" => 52,
        "KAFKA_STORAGE_ERROR" => 56,
        "UNSUPPORTED_COMPRESSION_TYPE" => 76,
        "INVALID_RECORD" => 87,
        _ => -1,
    }
}
