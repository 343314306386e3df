//! Options for opening a store.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use super::config::Properties;
use super::verification_sender::VerificationSender;
use crate::coordinator::{Authorizer, CoordinatorObserver, MarkerSender, ProducerIds};
use crate::format::types::{Offset, TopicPartition};
use crate::log_dir::StoreRole;
use crate::runtime::durability::Durability;
use crate::sys::clock::{Clock, SystemClock};
use crate::sys::io::{FileSystem, Storage};

type OnAppend = dyn Fn(&TopicPartition) + Send + Sync;

/// Options for opening a [`Store`](crate::store::Store). Only [properties](Self::set) and [`replicated`](Self::replicated) are stored.
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// let store = redrive::Store::options().set("transactional.id.expiration.ms", 3_600_000).open(&dir)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
#[doc = include_str!("properties.md")]
#[derive(Clone)]
#[must_use]
pub struct StoreOptions {
    pub(crate) properties: Properties,
    pub(crate) durability: Durability,
    pub(crate) keeps_open_transactions: bool,
    pub(crate) is_replicated: bool,
    /// The offset below which a replica cannot get a partition's records back, if there is one.
    pub(crate) durable_ends: BTreeMap<TopicPartition, Offset>,
    /// Whether the replicated store is that of a `redrive-server`.
    pub(crate) is_in_server: bool,
    pub(crate) is_read_only: bool,
    pub(crate) adopts: bool,
    pub(crate) accepts_data_loss: bool,
    /// Overrides how many producers a log always keeps decoded in memory. The others may be kept in an encoded form. A
    /// simulation lowers the number, so that it reaches that code with only a few producers.
    pub(crate) active_producers_min: Option<usize>,
    pub(crate) on_append: Option<Arc<OnAppend>>,
    pub(crate) producer_ids: Option<Arc<dyn ProducerIds>>,
    pub(crate) markers: Option<Arc<dyn MarkerSender>>,
    pub(crate) verifications: Option<Arc<dyn VerificationSender>>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) observer: Arc<dyn CoordinatorObserver>,
    pub(crate) clock: Arc<dyn Clock>,
    /// Whether the user has replaced the system clock.
    pub(crate) has_own_clock: bool,
    pub(crate) storage: Arc<dyn Storage>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            properties: Properties::new(),
            durability: Durability::default(),
            keeps_open_transactions: false,
            is_replicated: false,
            durable_ends: BTreeMap::new(),
            is_in_server: false,
            is_read_only: false,
            adopts: false,
            accepts_data_loss: false,
            active_producers_min: None,
            on_append: None,
            producer_ids: None,
            markers: None,
            verifications: None,
            authorizer: Arc::new(()),
            observer: Arc::new(()),
            clock: Arc::new(SystemClock),
            has_own_clock: false,
            storage: Arc::new(FileSystem),
        }
    }
}

impl fmt::Debug for StoreOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreOptions")
            .field("properties", &self.properties)
            .field("durability", &self.durability)
            .field("is_replicated", &self.is_replicated)
            .finish_non_exhaustive()
    }
}

impl StoreOptions {
    /// Sets a store property, such as Kafka's `transaction.max.timeout.ms`; see the [list](Self#properties). It is
    /// stored in the log directory and applies until it is set again.
    pub fn set(mut self, property: &str, value: impl ToString) -> Self {
        self.properties.insert(property.to_owned(), value.to_string());
        self
    }

    /// Replaces group commit with another mode. With [`Durability::PageCache`] and no replicas, a power loss can lose
    /// the latest commits, or leave a directory that needs [`accept_data_loss`](Self::accept_data_loss).
    /// [`Durability::OnFlush`] needs [`replicated`](Self::replicated). Without replicas, a commit requests its sync
    /// at once, and the thresholds of [`GroupCommit`](crate::GroupCommit) delay only other appends.
    pub fn durability(mut self, durability: Durability) -> Self {
        self.durability = durability;
        self
    }

    /// Opens a directory even if acknowledged records are missing or its files are from different moments. Each log
    /// keeps its intact start, a missing partition is created empty, and transactions that the coordinator has lost are
    /// aborted. A transaction may then be in only some of its partitions. Copy the directory first.
    ///
    /// A [replica](Self::replicated) deletes the segments after a lost one, and fetches them again. It must not be in the
    /// ISR then.
    pub fn accept_data_loss(mut self) -> Self {
        self.accepts_data_loss = true;
        self
    }

    /// Takes over the directory of a stopped Kafka broker, or makes a replica a single store. Only the first open needs this.
    ///
    /// The store then acts as the only broker: it ends the open transactions, and skips the markers of partitions that it
    /// does not have. So copy a directory that its cluster still needs. Kafka's `meta.properties` is kept as
    /// `redrive-adopted-identity`, and Kafka no longer starts on the directory.
    pub fn adopt(mut self) -> Self {
        self.adopts = true;
        self
    }

    /// Leaves undecided transactions open, for a broker whose clients survive its restart. Opening then does not wait
    /// for the coordinator to load, or to complete the transactions that were already decided.
    pub fn keep_open_transactions(mut self) -> Self {
        self.keeps_open_transactions = true;
        self
    }

    /// Lets the caller control leadership and high watermarks through [`Partition`](crate::store::Partition). Every
    /// partition starts as a follower, and open transactions are kept.
    ///
    /// The directory records this, and then refuses a writable open without it, unless that [adopts](Self::adopt) it.
    pub fn replicated(mut self) -> Self {
        self.is_replicated = true;
        self.keep_open_transactions()
    }

    /// Makes the open of a [replicated](Self::replicated) store fail instead of truncating a damaged partition below its
    /// offset in `ends`. Without this, a replica expects to fetch the end of any log again.
    #[doc(hidden)]
    pub fn durable_ends(mut self, ends: BTreeMap<TopicPartition, Offset>) -> Self {
        self.durable_ends = ends;
        self
    }

    /// Calls `callback` after a leader appends records, markers or transaction state. One call may cover several
    /// appends. The callback must not block or call the store. If it panics during a commit, the store stops.
    ///
    /// In the synced durability modes, followers can read an append only once it is durable. A
    /// [replicated](Self::replicated) store calls `callback` again then, on one of its own threads.
    pub fn on_append(mut self, callback: impl Fn(&TopicPartition) + Send + Sync + 'static) -> Self {
        self.on_append = Some(Arc::new(callback));
        self
    }

    /// Sets the source of producer ids. It must never give an id that another store of the cluster has. The default is a file
    /// in the log directory, with which each replica starts at a random id.
    pub fn producer_ids(mut self, producer_ids: Arc<dyn ProducerIds>) -> Self {
        self.producer_ids = Some(producer_ids);
        self
    }

    /// Sets the transport for markers. By default they are written to this store's partitions.
    pub fn markers(mut self, markers: Arc<dyn MarkerSender>) -> Self {
        self.markers = Some(markers);
        self
    }

    /// Sets the transport with which this store's leaders ask the coordinators on other brokers. By default they ask
    /// only this store's. It needs [`producer_ids`](Self::producer_ids) and [`markers`](Self::markers), whose
    /// [`leader`](MarkerSender::leader) of a partition of `__transaction_state` is the broker to ask.
    pub fn verifications(mut self, verifications: Arc<dyn VerificationSender>) -> Self {
        self.verifications = Some(verifications);
        self
    }

    /// Sets the authorizer of coordinator requests. The default allows everything.
    pub fn authorizer(mut self, authorizer: Arc<dyn Authorizer>) -> Self {
        self.authorizer = authorizer;
        self
    }

    /// Sets a receiver of coordinator events.
    pub fn observer(mut self, observer: Arc<dyn CoordinatorObserver>) -> Self {
        self.observer = observer;
        self
    }

    /// Sets the clock for timestamps, timeouts, retention and expiration. While work is scheduled for a later time, the
    /// store reads such a clock ten times a second, because it cannot know when the clock moves.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = clock;
        self.has_own_clock = true;
        self
    }

    /// Replaces the file system, for example with [`CrashStorage`](crate::testing::CrashStorage).
    pub fn storage(mut self, storage: Arc<dyn Storage>) -> Self {
        self.storage = storage;
        self
    }

    pub(crate) fn role(&self) -> StoreRole {
        match (self.is_in_server, self.is_replicated) {
            (true, _) => StoreRole::Server,
            (false, true) => StoreRole::Replica,
            (false, false) => StoreRole::Single,
        }
    }

    /// Whether the store has clients in other processes. Every replicated store has such clients.
    pub(crate) fn is_broker(&self) -> bool {
        self.keeps_open_transactions || self.markers.is_some()
    }
}
