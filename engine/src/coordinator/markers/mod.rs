//! Delivery of transaction markers to partition leaders.

mod channels;
mod local;

pub use channels::{
    MarkerChannels, MarkerConfig, MarkerResponse, MarkerSender, MarkerStats, Ownership, PartitionLeader,
};
pub use local::LocalMarkers;
