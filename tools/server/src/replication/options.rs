//! Replication flags.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use clap::value_parser;
use openraft::SnapshotPolicy;

use super::error::{Error, Result};
use super::types::NodeId;

#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
#[command(next_help_heading = "Replication")]
pub(crate) struct Options {
    /// This node's broker id
    #[arg(long, value_name = "ID", default_value_t = 0, value_parser = parse_id)]
    pub(super) node_id: NodeId,
    /// The replication address of every node, including this one, separated by commas [default: a single node]
    #[arg(long, value_name = "ID=IP:PORT", value_delimiter = ',', value_parser = parse_peer)]
    pub(super) peers: Vec<(NodeId, SocketAddr)>,
    /// The longest a follower waits for a silent leader before it starts an election
    #[arg(long, value_name = "MS", default_value_t = 1000, value_parser = value_parser!(u64).range(100..=600_000))]
    election_timeout_ms: u64,
    /// The size at which the Raft log is purged, or the free disk space if that is less. It is kept on disk and in memory
    #[arg(long, value_name = "BYTES", default_value_t = 64 << 20, value_parser = value_parser!(u64).range(4096..=1 << 30))]
    pub(super) raft_log_bytes: u64,
    /// The target size of a Raft entry. An entry holds at least one batch
    #[arg(long, value_name = "BYTES", default_value_t = 4 << 20, value_parser = value_parser!(u32).range(1..=16 << 20))]
    pub(super) raft_entry_bytes: u32,
    /// Take over the log directory of a stopped Kafka broker or replicated store, which cannot use it again. Only the first start needs this
    #[arg(long, help_heading = "Consent")]
    pub(super) adopt: bool,
    /// Remove the records that another program has written since this node crashed, and save them in redrive-removed-* files
    #[arg(long, help_heading = "Consent")]
    pub(super) accept_data_loss: bool,
}

impl Options {
    pub(super) fn voters(&self) -> Result<BTreeSet<NodeId>> {
        let mut voters: BTreeSet<_> = self.peers.iter().map(|(id, _)| *id).collect();
        let addresses: BTreeSet<_> = self.peers.iter().map(|(_, address)| *address).collect();
        if voters.len() < self.peers.len() || addresses.len() < self.peers.len() {
            return Err(Error::Invalid("--peers repeats an id or address; list each node once".into()));
        }
        if self.peers.is_empty() {
            voters.insert(self.node_id);
        } else if !voters.contains(&self.node_id) {
            let id = self.node_id;
            return Err(Error::Invalid(format!(
                "--peers does not list node {id}; add it, or correct --node-id"
            )));
        }
        Ok(voters)
    }

    pub(super) fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }

    pub(super) fn raft_config(&self) -> Result<openraft::Config> {
        let timeout = self.election_timeout_ms;
        let config = openraft::Config {
            // A follower first waits out the leader's lease, which is `election_timeout_max`. It then waits for a
            // random time between these two bounds. In all, it waits at most `timeout`.
            election_timeout_min: timeout / 4,
            election_timeout_max: timeout / 2,
            heartbeat_interval: timeout / 8,
            // A joining node is kept from campaigning by failing its pre-votes.
            enable_pre_vote: Some(true),
            quorum_loss_probe_interval: Some(timeout),
            // With this on, a restarted leader would campaign without a pre-vote, and could depose its successor.
            enable_leader_restore: Some(false),
            // Lets a node rejoin after its disk was replaced. `join` makes that safe.
            allow_log_reversion: Some(true),
            // The leader's sync and the followers' run in parallel.
            broadcast_submitted_on_append: Some(true),
            // The node purges by size instead of by entry count.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::from(u32::MAX),
            backoff: Some("10ms 20ms ...100ms".into()),
            ..Default::default()
        };
        config.validate().map_err(Error::stopped)
    }
}

fn parse_id(text: &str) -> std::result::Result<NodeId, &'static str> {
    text.parse::<i32>()
        .ok()
        .and_then(|id| id.try_into().ok())
        .ok_or("expected a node id from 0 to 2147483647")
}

fn parse_peer(text: &str) -> std::result::Result<(NodeId, SocketAddr), &'static str> {
    const EXPECTED: &str = "expected ID=IP:PORT, such as 1=127.0.0.1:9192";
    let (id, address) = text.split_once('=').ok_or(EXPECTED)?;
    let address = address.parse::<SocketAddr>().ok().filter(|address| address.port() != 0);
    Ok((parse_id(id)?, address.ok_or(EXPECTED)?))
}
