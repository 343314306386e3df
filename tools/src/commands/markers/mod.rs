//! Which partitions have the markers of transactions that are being completed: what ids in PrepareCommit and PrepareAbort
//! wait for.

mod look;
mod shown;

pub use look::{Marker, Markers, MarkersArgs};
pub use shown::{MarkerCounts, MarkerJson, PartitionMarkers, summary};
