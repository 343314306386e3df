//! The `--markers` option, which shows the markers that ids in `PrepareCommit` and `PrepareAbort` are waiting for.
//!
//! `lookup` searches the data partitions for them, and `shown` formats the result.

mod lookup;
mod shown;

pub use lookup::{Marker, Markers, MarkersArgs};
pub use shown::{MarkerCounts, MarkerJson, PartitionMarkers, summary};
