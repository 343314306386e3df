//! Delivery of transaction markers to partition leaders.
//!
//! `channels.rs` batches and retries the markers, and `sender.rs` defines the transport that the embedder supplies.
//! `backlog.rs` divides a broker's markers into requests, and `local.rs` is a transport for logs in this process.

mod backlog;
mod channels;
mod local;
mod sender;

pub(crate) use channels::MarkerHost;
pub use channels::{MarkerChannels, MarkerConfig, MarkerStats};
pub use local::LocalMarkers;
pub use sender::{MarkerResponse, MarkerSender, Ownership, PartitionLeader};
