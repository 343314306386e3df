//! The transactional id that a request names.

use super::CoordinatorError;

/// The id of a request that names one.
///
/// # Errors
/// InvalidRequest without an id, or an empty one.
pub fn transactional_id(id: Option<&[u8]>) -> Result<&[u8], CoordinatorError> {
    id.filter(|id| !id.is_empty()).ok_or(CoordinatorError::InvalidRequest)
}

/// The transaction of an id, for all requests but InitProducerId, which begins with [`Transaction::new`](super::Transaction::new).
///
/// # Errors
/// InvalidProducerIdMapping if the id is not known.
pub fn known<T>(transaction: Option<T>) -> Result<T, CoordinatorError> {
    transaction.ok_or(CoordinatorError::InvalidProducerIdMapping)
}
