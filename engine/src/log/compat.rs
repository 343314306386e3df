//! Names and paths of earlier releases.

pub use super::append::CoordinatorRecord;
pub use super::owner::LogOwner;
pub use super::{CheckpointError as CheckpointFault, LogListing as LogSnapshot, LogView as HeldLog};

impl super::Log {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `view`")]
    pub fn snapshot(&self) -> super::LogView {
        self.view()
    }
}
