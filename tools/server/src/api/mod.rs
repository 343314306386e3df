//! Translates Kafka's requests into calls on [`Broker`](redrive::store::Broker).

mod admin;
mod context;
mod dispatch;
mod fetch;
mod list_offsets;
mod metadata;
mod produce;
mod topics;
mod transactions;
mod versions;

pub(crate) use context::Context;
pub(crate) use dispatch::{decoded_bytes_max, respond};
