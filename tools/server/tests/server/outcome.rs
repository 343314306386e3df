//! Error codes by name. The names come from `kafka_protocol`, so they are independent of the engine's own table.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::*;

/// An error code, with `Ok` for Kafka's `NONE`.
pub(crate) type Outcome = Result<(), ResponseError>;

pub(crate) fn outcome_of(error_code: i16) -> Outcome {
    ResponseError::try_from_code(error_code).map_or(Ok(()), Err)
}

pub(crate) trait HasOutcome {
    /// The outcome of the whole request, or of its first topic, partition or group. The table below says which.
    fn outcome(&self) -> Outcome;
}

macro_rules! outcomes {
    ($($response:ty => $error_code:expr,)*) => {
        $(impl HasOutcome for $response {
            fn outcome(&self) -> Outcome {
                let error_code: fn(&Self) -> i16 = $error_code;
                outcome_of(error_code(self))
            }
        })*
    };
}

outcomes! {
    AddOffsetsToTxnResponse => |response| response.error_code,
    ApiVersionsResponse => |response| response.error_code,
    CreatePartitionsResponse => |response| response.results[0].error_code,
    CreateTopicsResponse => |response| response.topics[0].error_code,
    DeleteGroupsResponse => |response| response.results[0].error_code,
    DeleteRecordsResponse => |response| response.topics[0].partitions[0].error_code,
    DeleteTopicsResponse => |response| response.responses[0].error_code,
    DescribeClusterResponse => |response| response.error_code,
    DescribeGroupsResponse => |response| response.groups[0].error_code,
    DescribeTransactionsResponse => |response| response.transaction_states[0].error_code,
    EndTxnResponse => |response| response.error_code,
    FetchResponse => |response| response.responses[0].partitions[0].error_code,
    FindCoordinatorResponse => |response| response.error_code,
    HeartbeatResponse => |response| response.error_code,
    InitProducerIdResponse => |response| response.error_code,
    JoinGroupResponse => |response| response.error_code,
    LeaveGroupResponse => |response| response.error_code,
    ListOffsetsResponse => |response| response.topics[0].partitions[0].error_code,
    ListTransactionsResponse => |response| response.error_code,
    MetadataResponse => |response| response.topics[0].error_code,
    OffsetCommitResponse => |response| response.topics[0].partitions[0].error_code,
    OffsetDeleteResponse => |response| response.topics[0].partitions[0].error_code,
    ProduceResponse => |response| response.responses[0].partition_responses[0].error_code,
    SyncGroupResponse => |response| response.error_code,
    TxnOffsetCommitResponse => |response| response.topics[0].partitions[0].error_code,
    WriteTxnMarkersResponse => |response| response.markers[0].topics[0].partitions[0].error_code,
}
