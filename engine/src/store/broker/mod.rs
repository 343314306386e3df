//! The interface for broker authors, and the coordinator of a store.
//!
//! Read `broker` first: it has [`Broker`] and the coordinator's requests. `produce`, `fetch`, `list_offsets` and `checks` add Kafka's
//! rules for the other requests. Below them, `requests` makes the coordinator's calls awaitable, for brokers and for the store's
//! own producers, and `services` connects the coordinator to the store's partitions.
//!
//! Between brokers, `markers` writes a coordinator's markers, `verification` lets a partition's leader ask a coordinator, and
//! `follower` and `leader` replicate a log.

mod broker;
mod checks;
mod fetch;
mod follower;
mod leader;
mod list_offsets;
mod markers;
mod produce;
pub(super) mod requests;
pub(super) mod services;
pub(super) mod verification;

pub use broker::Broker;
pub use fetch::{FetchParams, FetchPartition, FetchedPartition};
pub use follower::FollowerFetch;
pub use list_offsets::{ListOffsetsParams, ListOffsetsPartition};
pub use produce::{ProduceParams, ProducePartition};
