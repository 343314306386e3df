//! A small replicated Kafka endpoint for transactional clients, built on redrive.
//!
//! It is a reference for embedding [`redrive::Store`] in a broker. [`run`] is the whole program, and [`Server`] runs
//! it inside another one. See `docs/embedding/server.md`. `examples/mini_broker.rs` is a much smaller broker, without
//! replication or groups.

// A request passes from `server` through `connection` and `transfer` to `api`, whose handlers call the store, `groups`
// and `replication`.

mod api;
mod budget;
mod config;
mod connection;
mod descriptors;
mod groups;
mod listener;
mod metrics;
mod program;
mod replication;
mod response;
mod server;
mod transfer;

pub use config::Config;
pub use program::run;
pub use server::Server;
