//! A request is a function call on the receiving node. It and its response can be delayed, dropped and repeated.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant, SystemTime};

use redrive::coordinator::{MarkerResponse, MarkerSender, PartitionLeader};
use redrive::error::error_code;
use redrive::{
    EndedTransaction, TopicPartition, VerificationRequest, VerificationResponse, VerificationSender,
};

use super::cluster::{Cluster, Metadata, Obstacle};
use super::node::Node;
use super::plan::{Bug, DRAFTS, VersionField};
use crate::rules::Invariant;
use crate::scheduler::lock;
use crate::trace;

/// The time after which a sender gives up. Each reading of the simulated clock takes 1 ms, so calls are slow.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most requests that a coordinator may send to one broker in a second, if all their markers time out.
pub(super) const STALLED_REQUESTS_MAX: usize = 14;
/// The event that counts those requests.
pub(super) const STALLED_REQUESTS: &str = "stalled marker requests";

thread_local! {
    /// The verifications that the requests on this thread have sent.
    pub(super) static VERIFICATIONS: Cell<u32> = const { Cell::new(0) };
    /// How long the answers to those verifications are held up.
    pub(super) static ANSWER_DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Prompt,
    Delayed,
    Dropped,
    /// A copy arrives later, perhaps after newer messages.
    Repeated,
}

pub(super) fn spawn<T: Send + 'static>(
    name: String,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    thread::Builder::new().name(name).spawn(work).expect("a thread")
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future, and calls `park` whenever it is pending. Gives up if that returns `None`.
pub(super) fn block_with<F: Future>(future: F, mut park: impl FnMut() -> Option<()>) -> Option<F::Output> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(output);
        }
        park()?;
    }
}

pub(super) fn with_timeout<F: Future>(future: F) -> Option<F::Output> {
    let deadline = Instant::now() + TIMEOUT;
    block_with(future, || deadline.checked_duration_since(Instant::now()).map(thread::park_timeout))
}

impl Cluster {
    pub(super) fn delay(&self) {
        thread::sleep(Duration::from_millis(self.pick(&[10, 100, 500, 3000])));
    }

    /// Decides the fate of one message, and waits for its delay.
    pub(super) fn deliver(&self) -> Delivery {
        if !self.has_faults.load(Relaxed) || !lock(&self.random).once_in(self.plan.message_fault_rate) {
            return Delivery::Prompt;
        }
        let delivery = self.pick(&[Delivery::Delayed, Delivery::Dropped, Delivery::Repeated]);
        if delivery == Delivery::Delayed {
            self.count("delayed messages");
            self.delay();
        } else if delivery == Delivery::Dropped {
            self.count("dropped messages");
        }
        delivery
    }

    /// Sends a request that arrives at most once, and only while its sender waits. `from` is `None` for a client.
    pub(super) fn call_once<T>(
        &self,
        from: Option<&Link>,
        to: usize,
        handle: impl FnOnce(&Node) -> Option<T>,
    ) -> Option<T> {
        let node = self.node(to)?;
        let is_between_nodes = from.is_some_and(|from| from.id != to);
        let arrives = || {
            let one_way = *lock(&self.round_trip) / 2;
            if is_between_nodes && !one_way.is_zero() {
                thread::sleep(one_way);
            }
            self.deliver() != Delivery::Dropped
                && node.link.is_alive()
                && from.is_none_or(|from| from.reaches(&node.link))
        };
        if !arrives() {
            return None;
        }
        handle(&node).filter(|_| arrives())
    }

    /// Sends a request that may arrive again later.
    pub(super) fn call<T>(
        self: &Arc<Self>,
        from: Option<&Arc<Link>>,
        to: usize,
        handle: impl FnOnce(&Node) -> Option<T> + Clone + Send + 'static,
    ) -> Option<T> {
        if self.deliver() == Delivery::Repeated {
            let from = from.cloned();
            let handle = handle.clone();
            self.repeat(move |cluster| drop(cluster.call_once(from.as_deref(), to, handle)));
        }
        self.call_once(from.map(|link| &**link), to, handle)
    }

    pub(super) fn repeat(self: &Arc<Self>, arrive: impl FnOnce(&Self) + Send + 'static) {
        self.count("repeated messages");
        let cluster = Arc::clone(self);
        spawn("repeated".to_owned(), move || {
            cluster.delay();
            arrive(&cluster);
        });
    }
}

/// One process's connection to the others.
pub(super) struct Link {
    pub(super) cluster: Arc<Cluster>,
    pub(super) id: usize,
    process: u64,
    pub(super) metadata: Mutex<Arc<Metadata>>,
    pub(super) reaches_controller: AtomicBool,
    pub(super) reaches_nodes: AtomicBool,
    /// Whether the process is shutting down cleanly.
    pub(super) is_closing: AtomicBool,
    /// When the process has sent its recent requests whose markers have all timed out, by broker.
    stalled_requests: Mutex<BTreeMap<i32, Vec<SystemTime>>>,
}

impl Link {
    pub(super) fn new(cluster: &Arc<Cluster>, id: usize) -> Arc<Self> {
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            id,
            process: cluster.disks[id].process(),
            metadata: Mutex::default(),
            reaches_controller: AtomicBool::new(true),
            reaches_nodes: AtomicBool::new(true),
            is_closing: AtomicBool::new(false),
            stalled_requests: Mutex::default(),
        })
    }

    /// The threads of a dead process run until its store is closed, but reach neither the disk nor the network.
    pub(super) fn is_alive(&self) -> bool {
        self.cluster.disks[self.id].process() == self.process
    }

    /// Whether no shutdown or fault of the disk excuses an error.
    pub(super) fn is_healthy(&self) -> bool {
        self.is_alive() && !self.is_closing.load(Relaxed) && self.cluster.disks[self.id].struck().is_none()
    }

    pub(super) fn reaches(&self, other: &Self) -> bool {
        let is_connected = self.reaches_nodes.load(Relaxed) && other.reaches_nodes.load(Relaxed);
        self.is_alive() && (is_connected || self.id == other.id)
    }

    /// Counts a request whose markers have all timed out, and checks the rate of such requests.
    fn count_stalled_request(&self, broker: i32, sent: SystemTime) {
        self.cluster.count(STALLED_REQUESTS);
        let mut by_broker = lock(&self.stalled_requests);
        let recent = by_broker.entry(broker).or_default();
        recent.retain(|earlier| *earlier + Duration::from_secs(1) > sent);
        recent.push(sent);
        self.cluster.report(Invariant::Protocol.require(recent.len() <= STALLED_REQUESTS_MAX, || {
            format!("node {broker} gets {} requests for stalled markers in a second", recent.len())
        }));
    }
}

pub(super) struct Transport(pub(super) Arc<Link>);

impl MarkerSender for Transport {
    fn leader(&self, name: &TopicPartition) -> PartitionLeader {
        let cluster = &self.0.cluster;
        if matches!(cluster.obstacle(), Some(Obstacle::NoLeader(leaderless)) if leaderless == *name) {
            return PartitionLeader::Unknown;
        }
        match lock(&self.0.metadata).get(name) {
            Some(found) => PartitionLeader::Broker(found.leader as i32),
            None if name.topic == DRAFTS => cluster.plan.leader_of_deleted,
            None => PartitionLeader::Unknown,
        }
    }

    fn delivers_transaction_version(&self) -> bool {
        let cluster = &self.0.cluster;
        cluster.plan.version_field == VersionField::Declared || cluster.has_bug(Bug::DeclaresDroppedVersion)
    }

    fn send(&self, broker: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let sent = SystemTime::now();
        let obstacle = self.0.cluster.obstacle();
        match obstacle {
            Some(Obstacle::Refusal(node, error)) if node == broker as usize => {
                let codes = transactions.iter().map(|ended| vec![error_code(error); ended.partitions.len()]);
                return response.answer(codes.collect());
            }
            Some(Obstacle::Unreachable(node)) if node == broker as usize => return,
            _ => {}
        }

        let mut transactions = transactions.to_vec();
        if self.0.cluster.plan.version_field == VersionField::Dropped {
            transactions.iter_mut().for_each(|ended| ended.transaction_version = 0);
        }

        // Without transaction version 2, a marker that comes after its retry would end the next transaction, as in Kafka.
        let may_be_late = transactions.iter().all(|ended| ended.transaction_version == 2);
        let write = move |node: &Node| {
            let mut clock = Some(lock(&node.link.cluster.clock));
            if !may_be_late && !node.link.cluster.may_deliver(sent) {
                return None;
            }
            // The first poll appends the markers.
            let mut written = pin!(node.broker.write_markers(&transactions));
            let codes = with_timeout(std::future::poll_fn(|context| {
                let _clock = clock.take();
                written.as_mut().poll(context)
            }));
            trace(|| format!("  node {broker} answers {codes:?} to {transactions:?}"));
            codes
        };

        let link = Arc::clone(&self.0);
        let deliver = move || {
            let codes = match may_be_late {
                true => link.cluster.call(Some(&link), broker as usize, write),
                false => link.cluster.call_once(Some(&link), broker as usize, write),
            };
            let Some(codes) = codes else { return };
            if codes.iter().flatten().all(|code| *code == error_code("REQUEST_TIMED_OUT")) {
                link.count_stalled_request(broker, sent);
            }
            response.answer(codes);
        };
        if obstacle == Some(Obstacle::Silent(broker as usize)) {
            lock(&self.0.cluster.unanswered).push(Box::new(deliver));
        } else {
            spawn(format!("markers-{}", self.0.id), deliver);
        }
    }
}

impl VerificationSender for Transport {
    fn send(&self, broker: i32, request: VerificationRequest, response: VerificationResponse) {
        VERIFICATIONS.set(VERIFICATIONS.get() + 1);
        let answer_delay = ANSWER_DELAY.get();
        let link = Arc::clone(&self.0);
        link.cluster.count(if request.verify_only { "remote verifications" } else { "remote additions" });
        spawn(format!("verification-{}", link.id), move || {
            let verify = move |node: &Node| with_timeout(node.broker.verify_transaction(&request));
            if let Some(codes) = link.cluster.call(Some(&link), broker as usize, verify) {
                thread::sleep(answer_delay);
                response.answer(codes);
            }
        });
    }
}
