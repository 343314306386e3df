//! The follower's loop, for all partitions that one other node leads.

use std::collections::BTreeSet;
use std::future::{pending, ready};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use redrive::batch::BatchFrame;
use redrive::{FetchedPartition, FollowerFetch, StoreError};

use super::network::{Delivery, Link, block_with, with_timeout};
use super::node::Node;
use super::plan::{Bug, Wakeup};
use crate::rules::Invariant;
use crate::scheduler::lock;
use crate::trace;

pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);
const NOT_LEADER_OR_FOLLOWER: i16 = 6;
const FENCED_LEADER_EPOCH: i16 = 74;
const UNKNOWN_LEADER_EPOCH: i16 = 75;

pub(super) fn run(node: &Arc<Node>, leader: usize) {
    while node.link.is_alive() {
        let seen = node.fetchers[leader].listen();
        follow(node, leader, seen);
        node.fetchers[leader].wait(seen);
    }
}

/// Fetches until the fetcher's signal is raised, or until nothing can happen without that.
fn follow(node: &Arc<Node>, leader: usize, seen: u64) {
    let Link { cluster, id, .. } = &*node.link;
    let is_current = || node.fetchers[leader].listen() == seen;
    let metadata = Arc::clone(&lock(&node.link.metadata));
    let mut failed = BTreeSet::new();

    while is_current() && cluster.node(leader).is_some_and(|leader| node.link.reaches(&leader.link)) {
        let mut requests = Vec::new();
        for (name, assignment) in &*metadata {
            if assignment.leader == leader && assignment.replicas.contains(id) && !failed.contains(name) {
                requests.extend(unless_moved(
                    node,
                    "next_fetch",
                    node.partition(name).next_fetch(assignment.epoch),
                ));
            }
        }
        if requests.is_empty() {
            return;
        }

        let response = cluster.call_once(Some(&node.link), leader, |leader| match cluster.plan.wakeup {
            Wakeup::LongPoll => block_with(answer(leader, &node.link, &requests, pending()), || {
                is_current().then(thread::park)
            }),
            Wakeup::OnAppend => with_timeout(answer(leader, &node.link, &requests, ready(()))),
        });
        let Some(response) = response else {
            thread::sleep(RETRY_BACKOFF);
            continue;
        };
        if cluster.deliver() == Delivery::Repeated {
            repeat(node, leader, requests.clone(), response.clone());
        }

        let mut has_news = false;
        for (request, fetched) in requests.iter().zip(&response) {
            match fetched.as_ref().and_then(|fetched| apply(node, request, fetched)) {
                Some(is_news) => has_news |= is_news,
                None => _ = failed.insert(request.partition.clone()),
            }
        }
        if !has_news && cluster.plan.wakeup == Wakeup::OnAppend {
            return;
        }
    }
}

/// Delivers a response and its request again later.
fn repeat(
    node: &Arc<Node>,
    leader: usize,
    requests: Vec<FollowerFetch>,
    response: Vec<Option<FetchedPartition>>,
) {
    let follower = Arc::clone(node);
    node.link.cluster.repeat(move |cluster| {
        for (request, fetched) in requests.iter().zip(&response) {
            fetched.as_ref().and_then(|fetched| apply(&follower, request, fetched));
        }
        let link = &follower.link;
        cluster
            .call_once(Some(link), leader, |leader| with_timeout(answer(leader, link, &requests, ready(()))));
    });
}

/// Like [`Node::expect`], but an election may have come first.
fn unless_moved<T>(node: &Node, call: &str, result: Result<T, StoreError>) -> Option<T> {
    match result.as_ref().map_err(StoreError::error_code) {
        Err(NOT_LEADER_OR_FOLLOWER | FENCED_LEADER_EPOCH | UNKNOWN_LEADER_EPOCH) => None,
        _ => node.expect(call, result),
    }
}

/// The leader's handler. It rebuilds both messages from their fields, as a real network requires.
async fn answer(
    leader: &Node,
    follower: &Link,
    requests: &[FollowerFetch],
    max_wait: impl Future<Output = ()>,
) -> Vec<Option<FetchedPartition>> {
    let cluster = &leader.link.cluster;
    let decode = |sent: &FollowerFetch| {
        FollowerFetch::new(
            sent.partition.clone(),
            sent.topic_id.filter(|_| !cluster.has_bug(Bug::DrawsOwnTopicIds)),
            sent.current_leader_epoch,
            sent.fetch_offset,
            if cluster.has_bug(Bug::IgnoresDivergence) {
                sent.current_leader_epoch
            } else {
                sent.last_fetched_epoch
            },
            sent.log_start_offset,
            sent.high_watermark,
        )
    };
    let requests = Vec::from_iter(requests.iter().map(decode));
    let on_progress = |request: &FollowerFetch| leader.on_progress(follower, request);
    let results =
        leader.broker.fetch_for_follower(&requests, cluster.plan.fetch_bytes, max_wait, on_progress).await;

    let copy = |sent: FetchedPartition| {
        FetchedPartition::new(sent.offsets, sent.records.to_vec().into(), sent.diverging_epoch)
    };
    results.into_iter().map(|result| unless_moved(leader, "fetch_for_follower", result).map(copy)).collect()
}

/// Returns whether the response had anything new, or `None` after an error.
fn apply(node: &Node, request: &FollowerFetch, fetched: &FetchedPartition) -> Option<bool> {
    let cluster = &node.link.cluster;
    let leader = fetched.offsets;
    let is_news = !fetched.records.is_empty()
        || fetched.diverging_epoch.is_some()
        || leader.high_watermark > request.high_watermark
        || leader.log_start_offset > request.log_start_offset;
    // Applying every empty response would slow the simulation.
    if !is_news && !lock(&cluster.random).once_in(4) {
        return Some(false);
    }

    let partition = node.partition(&request.partition);
    let first =
        BatchFrame::parse(&fetched.records).map_or(request.fetch_offset, |(frame, _)| frame.base_offset());
    if fetched.diverging_epoch.is_some() {
        cluster.count("diverged followers");
    } else if first > request.fetch_offset {
        cluster.count("fetches across a gap");
    } else if first < request.fetch_offset {
        cluster.count("resets inside a batch");
    }

    if first < request.fetch_offset && cluster.has_bug(Bug::ResetsToStartOfBatch) {
        partition.reset(first).and_then(|()| partition.append_as_follower(&fetched.records)).ok()?;
    }
    node.expect("apply_fetch", partition.apply_fetch(request, fetched))?;
    if first < request.fetch_offset {
        let start = partition.offsets().log_start_offset;
        cluster.report(
            Invariant::Durability
                .require(start != first, || format!("deleted records are back after {request:?}")),
        );
    }
    trace(|| {
        format!(
            "  node {} has applied {request:?}, {:?} and {leader:?}",
            node.link.id, fetched.diverging_epoch
        )
    });
    Some(is_news)
}
