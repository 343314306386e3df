//! A small replicated Kafka endpoint for transactional clients, built on redrive.

mod listener;
mod replication;
