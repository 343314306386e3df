//! The `--markers` option: which markers ids in `PrepareCommit` and `PrepareAbort` are waiting for.

mod lookup;
mod shown;

pub use lookup::{Marker, Markers, MarkersArgs};
pub use shown::{MarkerCounts, MarkerJson, PartitionMarkers, summary};
