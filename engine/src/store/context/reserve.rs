//! A store's use of the [reserve](crate::log_dir::reserve).

use std::path::Path;

pub(crate) use crate::log_dir::reserve::{fill, release};
use crate::log_dir::shortage;
use crate::store::error::{Result, StoreError};
use crate::sys::io::Storage;

/// Runs `operation`. If the disk is full, it releases the reserve and runs it again.
pub(crate) fn retry<T>(
    storage: &dyn Storage,
    directory: &Path,
    mut operation: impl FnMut() -> Result<T>,
) -> Result<T> {
    let result = operation();
    let is_released =
        matches!(result, Err(StoreError::DiskFull(_))) && release(storage, directory).unwrap_or(false);
    if is_released { operation() } else { result }
}

/// Like [`retry`], for an open that creates up to `new_partitions`. If the reserve is not enough, the error says what is lacking.
pub(crate) fn retry_open<T>(
    storage: &dyn Storage,
    directory: &Path,
    new_partitions: u64,
    open: impl FnMut() -> Result<T>,
) -> Result<T> {
    retry(storage, directory, open).map_err(|error| match error {
        StoreError::DiskFull(cause) => shortage::explain(storage, directory, new_partitions, &cause).into(),
        error => error,
    })
}
