//! Names and paths of earlier releases.

use super::{Checkpoint, FileFacts, StoreFileKind};

/// Defines [`StoreFile`] with the listed variants of [`StoreFileKind`], and the conversions between the two.
macro_rules! store_file {
    ($($variant:ident $(($field:ident: $field_type:ty))?,)*) => {
        /// The kinds of file that the stores of 0.8.0 have. A program may match all variants, so this enum can never
        /// gain one. [`StoreFileKind`] replaces it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum StoreFile {
            $(
                #[doc = concat!("See [`StoreFileKind::", stringify!($variant), "`].")]
                $variant $(($field_type))?,
            )*
        }

        impl StoreFile {
            const fn from_kind(kind: StoreFileKind) -> Option<Self> {
                match kind {
                    $(StoreFileKind::$variant $(($field))? => Some(Self::$variant $(($field))?),)*
                    _ => None,
                }
            }

            fn kind(self) -> StoreFileKind {
                match self {
                    $(Self::$variant $(($field))? => StoreFileKind::$variant $(($field))?,)*
                }
            }
        }
    };
}

store_file! {
    Segment, Journal, Checkpoint(checkpoint: Checkpoint), OffsetIndex, TimeIndex, TransactionIndex, AbortCounts,
    ProducerSnapshot, LeaderEpochs, RecoveryPoints, HighWatermarks, CleanerOffsets, LogStarts, TopicId,
    PartitionsAdded, Settings, ProducerIds, TopicChanges, Witness, CleanShutdown, SyncFailed, Compacting, Lock,
    SpareJournal, Reserve, OverlapBackup, Salvaging, Staged, Removed,
}

impl StoreFile {
    /// Every kind.
    pub const ALL: &[Self] = &{
        let mut all = [Self::Segment; 34];
        let mut count = 0;
        let mut kinds = StoreFileKind::ALL;
        while let [kind, rest @ ..] = kinds {
            if let Some(file) = Self::from_kind(*kind) {
                all[count] = file;
                count += 1;
            }
            kinds = rest;
        }
        assert!(count == all.len());
        all
    };

    /// The description of this kind.
    pub fn facts(self) -> FileFacts {
        self.kind().facts()
    }

    /// Returns the kind of the file with this name. A temporary suffix such as `.tmp` or `.deleted` is ignored.
    pub fn of(name: &str) -> Option<Self> {
        match StoreFileKind::of(name)? {
            // Its name matches the pattern of the other witness files.
            StoreFileKind::ManifestWitness => Some(Self::Witness),
            kind => Self::from_kind(kind),
        }
    }
}
