//! Tells an error about the data from one about its reader, such as a limit or a failed system call. Only the first
//! kind calls for a repair.

use crate::error::Error;

/// Parts of the messages of a failed system call, the decompression limit, a codec without memory and [`Error::Memory`].
const READERS_CAUSES: [&str; 4] =
    ["(os error ", "exceeds the decompression limit", "not enough memory", " bytes for its map with "];

/// Whether the error that has refused a partition shows a problem in that partition's data.
pub fn is_data_error(error: &Error) -> bool {
    match error {
        Error::Refused { cause, .. } => is_data_error(cause),
        // Kafka cannot load a record of an unknown version either.
        Error::Unsupported { reason, .. } => reason.ends_with("does not define"),
        Error::Memory { .. } | Error::LogTooLong { .. } | Error::Threads { .. } => false,
        Error::Io { .. } | Error::IoUnavailable { .. } | Error::Changed { .. } => false,
        _ => true,
    }
}

/// Like [`is_data_error`], for an error that is known only by its message.
pub fn is_data_error_message(message: &str) -> bool {
    !READERS_CAUSES.iter().any(|cause| message.contains(cause))
}
