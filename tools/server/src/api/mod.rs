//! Translates Kafka's requests into calls on [`Broker`](redrive::store::Broker), which has Kafka's rules for them.
//!
//! Start with `dispatch`, which decodes a request and picks its handler. `context` has what the handlers share. The
//! other files are named after their requests, except `id_limits` and `id_count`, which limit new transactional ids,
//! and `fetch_frame`, which encodes a Fetch response.

mod admin;
mod configs;
mod context;
mod delete_records;
mod dispatch;
mod epochs;
mod fetch;
mod fetch_frame;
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
