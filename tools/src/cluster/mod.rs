//! A blocking, read-only client for a live Kafka cluster.
//!
//! The client avoids FindCoordinator, which would create the coordinator's topic if it is missing. A coordinator is the
//! leader of its partition, so Metadata is enough to find it. Only `redrive probe` sends FindCoordinator, and only for
//! ids that the user names.
//!
//! `flags` makes a `client`, which has the connections and the retry policy. `topology` finds the brokers and the leaders, and
//! `configs`, `log_dirs`, `log_starts` and `topic_ids` each ask one broker one question. `leaders` routes and retries the
//! requests of `partitions` and `ranges`, which go to the leaders of many partitions. `requests` builds the
//! requests that are sent from several places.

mod client;
pub(crate) mod configs;
mod error;
mod flags;
pub(crate) mod leaders;
mod log_dirs;
mod log_starts;
pub(crate) mod partitions;
mod ranges;
mod requests;
mod topic_ids;
mod topology;

use redrive_security::{properties, tls};

pub(crate) use client::{Broker, Client};
pub(crate) use configs::Configs;
pub(crate) use error::ClusterError;
pub(crate) use flags::{ClusterFlags, conflicts_with_files};
pub(crate) use log_dirs::StoredReplica;
pub(crate) use log_starts::ReplicaId;
pub(crate) use ranges::log_ranges;
pub(crate) use redrive_security::socket::Wait;
pub(crate) use requests::{
    CONSUMER_REPLICA_ID, EARLIEST, LATEST, MAX_TIMESTAMP, UNCHECKED_EPOCH, list_offsets_request, topic_name,
};
pub(crate) use topic_ids::topic_ids;
pub(crate) use topology::{
    BROKERS_MAX, Bootstrap, Leader, NamedTopic, Replicas, Topic, Topology, broker_addresses,
};
