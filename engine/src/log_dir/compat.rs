//! Names and paths of earlier releases.

pub use super::files::layout;
pub use super::{LogDirRecovery as RootRecovery, LogManager as LogRoot};
#[doc(hidden)]
pub use crate::inspect::verify;

#[doc(hidden)]
pub mod checkpoint {
    pub use crate::log_dir::files::identity::java_properties;
    pub use crate::log_dir::files::{
        CheckpointError as CheckpointFault, CleanShutdown, IdentityError as IdentityFault,
        LeaderEpochCheckpoint, LeaderEpochEntry, MetaProperties, NotAUuid, OffsetCheckpoint,
        PartitionMetadata, Uuid,
    };
}

impl super::LogDir {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `listing`")]
    pub fn snapshot(
        &self,
        partition: &super::PartitionDir,
    ) -> Result<(crate::log::LogListing, Vec<super::Notice>), crate::Error> {
        self.listing(partition)
    }
}
