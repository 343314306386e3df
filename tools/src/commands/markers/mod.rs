//! The `--markers` option: which markers ids in `PrepareCommit` and `PrepareAbort` are waiting for.

mod look;
mod shown;

pub use look::{Marker, Markers, MarkersArgs};
pub use shown::{MarkerCounts, MarkerJson, PartitionMarkers, summary};
