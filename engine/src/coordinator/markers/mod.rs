//! Delivery of transaction markers to partition leaders.
//!
//! `channels.rs` batches and retries the markers, and defines the transport that the embedder supplies. `local.rs` is
//! a transport for logs in this process.

mod channels;
mod local;

pub use channels::{
    MarkerChannels, MarkerConfig, MarkerResponse, MarkerSender, MarkerStats, Ownership, PartitionLeader,
};
pub use local::LocalMarkers;
