//! A small replicated Kafka endpoint for transactional clients, built on redrive.
//!
//! It is a reference for embedding [`redrive::Store`] in a broker. [`run`] is the whole program, and [`Server`] runs
//! it inside another one. See `docs/embedding/server.md`.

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
mod server;
mod transfer;

pub use config::Config;
pub use program::run;
pub use server::Server;
