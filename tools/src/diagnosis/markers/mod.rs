//! The `--markers` option, which shows the markers that ids in `PrepareCommit` and `PrepareAbort` are waiting for.
//!
//! `lookup` searches the data partitions for them, and `output::markers` formats the result.
//!
//! Under transaction version 2, the epoch identifies the marker. Under older versions, a marker counts if it is not
//! older than the start of the transaction, which relies on the two brokers' clocks.

mod lookup;

pub(crate) use lookup::{Markers, MarkersArgs};

pub(crate) use crate::output::markers::{MarkerCounts, PartitionMarkers, summary};
