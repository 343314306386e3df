//! Delivery of transaction markers to partition leaders.
//!
//! `channels.rs` batches and retries the markers, and `sender.rs` defines the transport that the embedder supplies.
//! `backlog.rs` divides a broker's markers into requests.

mod backlog;
mod channels;
mod sender;

pub(crate) use channels::MarkerHost;
pub use channels::{MarkerChannels, MarkerConfig, MarkerStats};
pub use sender::{MarkerResponse, MarkerSender, Ownership, PartitionLeader};
