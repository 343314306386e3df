//! The store's errors, as a group's client sees them.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::ApiKey;
use redrive::StoreError;

/// Every group request reports a failure of `__consumer_offsets` as OffsetCommit does.
pub(crate) fn group_error(error: StoreError) -> ResponseError {
    let code = error.error_code_for(ApiKey::OffsetCommit as i16, 0);
    ResponseError::try_from_code(code).unwrap_or(ResponseError::UnknownServerError)
}
