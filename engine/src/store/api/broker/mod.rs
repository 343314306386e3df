//! The interface for broker authors.
//!
//! Read `broker` first: it has [`Broker`](broker::Broker) and the transaction coordinator's requests. `produce`, `fetch`,
//! `list_offsets`, `offsets` and `checks` add Kafka's rules for the other requests.
//!
//! Between brokers, `verification` lets a partition's leader ask a coordinator, and `follower` and `leader` replicate a log.

pub(crate) mod broker;
mod checks;
pub(crate) mod fetch;
pub(crate) mod follower;
mod leader;
pub(crate) mod list_offsets;
mod offsets;
pub(crate) mod produce;
mod verification;
