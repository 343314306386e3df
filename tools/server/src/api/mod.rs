//! Translates Kafka's requests into calls on [`Broker`](redrive::store::Broker).

mod admin;
mod configs;
mod context;
mod delete_records;
mod dispatch;
mod epochs;
mod fetch;
mod groups;
mod id_count;
mod id_limits;
mod list_offsets;
mod metadata;
mod offsets;
mod produce;
mod topics;
mod transactions;
mod versions;

pub(crate) use context::Context;
pub(crate) use dispatch::{decoded_bytes_max, respond};
