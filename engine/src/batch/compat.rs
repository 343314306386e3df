//! Names and paths of earlier releases.

pub use super::coordinator::CoordinatorBatches;
pub use super::marker::{MARKER_LEN, MarkerBatches};
pub use super::mutable::MutableBatch;
pub use super::{
    BuildError as BuildFault, CompressionError as CompressionFault, ControlError as ControlFault,
    FrameError as FrameFault, RecordError as RecordFault, RecordErrorKind as RecordDamage,
    RecordsError as RecordsFault,
};
