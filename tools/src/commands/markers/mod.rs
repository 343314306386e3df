//! The `--markers` option, which shows the markers that ids in `PrepareCommit` and `PrepareAbort` are waiting for.
//!
//! `lookup` searches the data partitions for them, and `output::markers` formats the result.

mod lookup;

pub use lookup::{Markers, MarkersArgs};

pub use crate::output::markers::{Marker, MarkerCounts, MarkerJson, PartitionMarkers, summary};
