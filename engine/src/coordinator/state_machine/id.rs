//! Validation of a request's transactional id.

use super::CoordinatorError;

/// Returns the transactional id of a request.
///
/// # Errors
/// InvalidRequest if it is null or empty.
pub fn transactional_id(id: Option<&[u8]>) -> Result<&[u8], CoordinatorError> {
    id.filter(|id| !id.is_empty()).ok_or(CoordinatorError::InvalidRequest)
}

/// Requires an existing transaction, as every request except InitProducerId does.
///
/// # Errors
/// InvalidProducerIdMapping if the id is unknown.
pub fn known<T>(transaction: Option<T>) -> Result<T, CoordinatorError> {
    transaction.ok_or(CoordinatorError::InvalidProducerIdMapping)
}
