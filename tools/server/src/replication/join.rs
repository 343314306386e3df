//! How a node without a Raft history becomes a voter.
//!
//! Such a node is *joining*. It cannot tell whether its cluster is new, or whether it has lost its disk, and with it
//! the votes and acknowledgements that Raft relies on. It therefore takes these steps:
//!
//! 1. It asks every other node for its term and last entry. A majority would not do, because only one node may know of
//!    a vote or an acknowledgement from the lost disk: the candidate or leader that got it.
//! 2. It votes for itself in the highest of those terms, without campaigning. It can then neither vote twice in a term,
//!    nor acknowledge the entries of a deposed leader that is still running. From here on, it follows a leader.
//! 3. It waits until it has applied the highest of those entries, or a later one. It then has all that it may have
//!    acknowledged, and starts to vote and campaign.
//!
//! The file [`JOINING`](files::JOINING) exists until then, so a restart repeats the steps.
//!
//! In a new cluster, step 3 has nothing to wait for. Its first election needs the pre-votes of all nodes, so that no
//! node is still joining when the first write is acknowledged.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::error::{Error, Result};
use super::files;
use super::leader::until;
use super::state_machine::Raft;
use super::transport::{Peers, Standing};
use super::types::{NodeId, Types, Vote, has_had_leader};

const ASK_BACKOFF: Duration = Duration::from_millis(50);

/// Takes the steps, and removes the `marker` file.
pub(super) async fn run(raft: Raft, peers: Arc<Peers>, marker: PathBuf) -> Result {
    tracing::info!("this node is new or replaced, so it first needs an answer from every other node");
    let answers = join_all(peers.others().map(|node| ask(&peers, node))).await;
    let term = answers.iter().map(|answer| answer.vote.leader_id.term).max().unwrap_or(0);
    let last_entry = answers.iter().filter_map(|answer| answer.last_log_id).max();

    // After a restart, Raft refuses this vote until the lease of the leader that it followed has ended.
    while peers.log.term() < term {
        let request = VoteRequest::new(Vote::new(term, peers.node_id), peers.log.last_id());
        if !raft.vote(request).await.map_err(Error::stopped)?.vote_granted {
            sleep(ASK_BACKOFF).await;
        }
    }
    *peers.standing.lock() = Standing::CatchingUp;

    // Of two nodes, the other one has every committed entry, and cannot be elected without this one.
    if has_had_leader(last_entry) && peers.seed.voters.len() > 2 {
        tracing::info!(
            "this node does not vote until a leader has brought it up to date; if a majority has lost its \
             directories, see \"Replacing a node\" in docs/embedding/server.md"
        );
        until(&raft, |metrics| (metrics.last_applied >= last_entry).then_some(())).await?;
    }

    // An entry can be applied before this node has synced it.
    peers.log.sync().await?;
    block_in_place(|| fs::remove_file(&marker).and_then(|()| files::sync_parent(&marker)))
        .map_err(Error::file(&marker))?;
    *peers.standing.lock() = Standing::Voter;
    tracing::info!("this node is a voter");
    Ok(())
}

/// Waits for a node's vote and last entry. The answer to any pre-vote has them, and a pre-vote changes nothing.
async fn ask(peers: &Arc<Peers>, node: NodeId) -> VoteResponse<Types> {
    let question = VoteRequest::new(Vote::new(0, peers.node_id), None);
    let started = Instant::now();
    let mut has_warned = false;
    loop {
        match peers.client(node).ask_for_pre_vote(question.clone()).await {
            Ok(answer) => return answer,
            Err(error) if !has_warned && started.elapsed() > peers.request_timeout => {
                tracing::warn!(node, %error, "cannot join the cluster until that node answers; start or replace it");
                has_warned = true;
            }
            Err(_) => {}
        }
        sleep(ASK_BACKOFF).await;
    }
}
