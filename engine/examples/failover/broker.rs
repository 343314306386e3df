//! A broker: a process with a log directory of its own. It leads some partitions and follows the leaders of the others.

use std::io::Read as _;
use std::net::Shutdown;
use std::num::NonZero;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use redrive::coordinator::{
    Clock as _, CoordinatorConfig, Election, InitProducerIdRequest, Leadership, MarkerConfig, PartitionSet,
    PendingAnswer, ProducerIdAndEpoch, Reply, Services, Shard, SystemClock, TransactionCoordinator,
    TransactionCoordinatorConfig, TransactionFilter, TransactionVersion,
};
use redrive::error::error_code;
use redrive::io::FileSystem;
use redrive::log::validate::AppendOrigin;
use redrive::log::{LeaderRequest, Log, LogConfig, ReadUpTo};
use redrive::log_dir::{LedLog, LogRoot, MarkerError, OpenOptions, end_transactions};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::cluster::{COORDINATORS, REPLICAS_MIN, coordinators, decode, orders, partitions};
use crate::services::{Cluster, Markers, PATIENCE, ProducerIdBlocks, decode_markers, encode_codes};
use crate::wire::{Fault, Message, Words, address, call, listen, read, write};

/// Longest time that a client waits for its records to be replicated: `request.timeout.ms`.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest time that a follower waits for new records: `replica.fetch.wait.max.ms`.
const FETCH_WAIT: Duration = Duration::from_millis(100);
const FETCH_BYTES: u32 = 1 << 20;
const V2: TransactionVersion = TransactionVersion::V2;

pub(crate) struct Broker {
    root: LogRoot,
    cluster: Arc<Cluster>,
    coordinator: TransactionCoordinator,
    is_stopped: AtomicBool,
}

fn now_ms() -> i64 {
    SystemClock.now_ms()
}

/// Runs a broker until its standard input is closed.
pub(crate) fn run(id: i32, folder: &Path) -> Result<(), Fault> {
    // Not even one that stands still outlives him.
    set_pdeathsig(Signal::SIGKILL)?;
    let options = OpenOptions {
        threads: NonZero::<usize>::MIN,
        config: &|_| LogConfig::default(),
        may_reset: false,
        now_ms: now_ms(),
        progress: None,
    };
    let (root, _) = LogRoot::open(Arc::new(FileSystem), &folder.join(id.to_string()), &options)?;
    for partition in partitions() {
        let log = root.create(&partition, None, LogConfig::default(), now_ms())?;
        log.set_transaction_verification(true);
    }
    let cluster = Arc::new(Cluster::new(id, folder.to_owned()));
    let producer_ids = ProducerIdBlocks::new(address(folder, -1));
    let services = Services {
        replication: Arc::clone(&cluster) as _,
        ..Services::new(Arc::new(Markers(Arc::clone(&cluster))), Arc::new(producer_ids))
    };
    let config = TransactionCoordinatorConfig {
        partition_count: COORDINATORS,
        markers: MarkerConfig { request_timeout_ms: PATIENCE.as_millis() as i64, ..MarkerConfig::default() },
        ..TransactionCoordinatorConfig::default()
    };
    let coordinator = TransactionCoordinator::new(config, services);
    let broker = Broker { root, cluster, coordinator, is_stopped: AtomicBool::new(false) };
    let own = address(folder, id);
    let listener = listen(&own)?;
    thread::scope(|scope| {
        let broker = &broker;
        scope.spawn(|| broker.coordinator.serve());
        scope.spawn(|| broker.coordinator.work());
        for log in broker.root.logs() {
            scope.spawn(move || broker.follow(&log));
        }
        scope.spawn(|| {
            // Nothing is ever written there.
            let _ = std::io::stdin().read(&mut [0]);
            broker.stop();
            let _ = UnixStream::connect(&own);
        });
        for stream in listener.incoming() {
            if broker.is_stopped() {
                break;
            }
            // The requester may have disconnected.
            let Ok(mut stream) = stream else { continue };
            scope.spawn(move || {
                let Ok(request) = read(&mut stream) else { return };
                let answer = broker.answer(&request).unwrap_or_else(|fault| {
                    eprintln!("broker {}: {}: {fault}", broker.cluster.id, request.line);
                    "UNKNOWN_SERVER_ERROR".into()
                });
                let _ = write(&mut stream, &answer);
                let _ = stream.shutdown(Shutdown::Both);
            });
        }
    });
    broker.root.close(0)?;
    Ok(())
}

impl Broker {
    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.cluster.steps.stop_at(None, Offset(0));
        self.coordinator.shut_down();
        self.cluster.wake();
    }

    fn log(&self, partition: &TopicPartition) -> Result<Arc<Log>, Fault> {
        self.root.log(partition).ok_or_else(|| format!("{partition} is not here").into())
    }

    fn answer(&self, request: &Message) -> Result<Message, Fault> {
        let mut words = request.words();
        match words.word()? {
            "metadata" => self.elect(&request.body),
            "fetch" => self.fetch(words),
            "join" => self.join(words),
            "produce" => self.produce(words, request.body.clone()),
            "markers" => self.write_markers(&request.body),
            "leader" => self.leader(words),
            "coordinator" => Ok(match self.coordinator.find_coordinator("", words.word()?.as_bytes()) {
                Ok(broker) => format!("NONE {broker}").into(),
                Err(error) => error.error_name().into(),
            }),
            "init" => self.init_producer_id(words),
            "add" => self.add_partitions(words),
            "end" => self.end_transaction(words),
            "stop-at" => {
                let step = words.0.next().map(str::parse).transpose()?;
                self.cluster.steps.stop_at(step, self.log(&coordinators())?.log_end_offset());
                Ok("NONE".into())
            }
            "is-reached" => Ok(format!("NONE {}", self.cluster.steps.is_reached(FETCH_WAIT)).into()),
            "state" => self.state(words),
            "fenced" => Ok(format!("NONE {}", self.coordinator.markers().stats().coordinator_fenced).into()),
            other => Err(format!("no such request: {other}").into()),
        }
    }

    // ---- elections ----

    /// The controller says who leads which partition.
    fn elect(&self, text: &[u8]) -> Result<Message, Fault> {
        let new = decode(text)?;
        // Waits for those who append under the old epochs.
        let mut metadata = self.cluster.metadata.write().map_err(|_| "a thread panicked")?;
        for (partition, leadership) in &new {
            let (epoch, log) = (leadership.epoch, self.log(partition)?);
            let is_new = metadata.get(partition).is_none_or(|known| known.epoch < epoch);
            let is_gone = |follower| is_new || !leadership.in_sync.contains(&follower);
            self.cluster.forget(partition, is_gone);
            if !is_new {
                continue;
            }
            let leads = leadership.leader == self.cluster.id;
            if leads {
                log.assign_leader_epoch(epoch)?;
            }
            match (leads, *partition == coordinators()) {
                (true, true) => {
                    let request_timeout_ms = REQUEST_TIMEOUT.as_millis() as i32;
                    let config = CoordinatorConfig { request_timeout_ms, ..CoordinatorConfig::default() };
                    let leadership = Leadership { config, ..Leadership::new(epoch) };
                    let election = Election { leadership, ..Election::new(log, epoch, COORDINATORS)? };
                    self.coordinator.become_leader(election)?;
                }
                // From here on it appends nothing: the log can be cut.
                (false, true) => self.coordinator.resign(partition.partition, Some(epoch)),
                _ => {}
            }
        }
        *metadata = new;
        drop(metadata);
        // With fewer replicas in sync more may be replicated.
        for log in self.root.logs() {
            self.cluster.advance(&log);
        }
        self.cluster.wake();
        self.coordinator.wake();
        Ok("NONE".into())
    }

    /// The controller asks whether a follower may count as in sync.
    fn join(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let partition = TopicPartition::new(words.word()?, words.number()?);
        let (follower, log) = (words.number()?, self.log(&partition)?);
        let mut metadata = self.cluster.metadata.write().map_err(|_| "a thread panicked")?;
        let own = metadata.get_mut(&partition).filter(|known| known.leader == self.cluster.id);
        let Some(own) = own else { return Ok("NOT_LEADER_OR_FOLLOWER".into()) };
        if !self.cluster.has_all(&log, follower) {
            return Ok("INELIGIBLE_REPLICA".into());
        }
        // At once: should this broker fall before the others know, the follower is only not elected.
        if !own.in_sync.contains(&follower) {
            own.in_sync.push(follower);
        }
        Ok("NONE".into())
    }

    // ---- replication ----

    /// Keeps a log equal to that of its leader, whenever that is somebody else.
    fn follow(&self, log: &Log) {
        while !self.is_stopped() {
            let leadership = self.cluster.metadata().get(log.topic_partition()).cloned();
            let other = leadership.filter(|known| known.leader >= 0 && known.leader != self.cluster.id);
            let is_asked = other.is_some_and(|known| self.copy_from(log, known.leader, known.epoch).is_ok());
            if !is_asked {
                thread::sleep(Duration::from_millis(5));
            }
        }
    }

    fn copy_from(&self, log: &Log, leader: i32, epoch: i32) -> Result<(), Fault> {
        let TopicPartition { topic, partition } = log.topic_partition();
        let (epochs, end) = (log.leader_epochs(), log.log_end_offset());
        let last_epoch = epochs.latest_epoch().unwrap_or(-1);
        let own = self.cluster.id;
        let request = format!("fetch {topic} {partition} {epoch} {own} {end} {last_epoch}").into();
        let answer = call(&address(&self.cluster.folder, leader), &request, PATIENCE)?;
        let metadata = self.cluster.metadata();
        if metadata.get(log.topic_partition()).is_none_or(|known| known.epoch != epoch) {
            // What was copied may be cut off there by now.
            return Ok(());
        }
        let mut words = answer.words();
        match words.word()? {
            "NONE" => {
                let high_watermark = Offset(words.number()?);
                log.append_as_follower(&answer.body, epoch, now_ms())?;
                log.update_high_watermark(high_watermark)?;
            }
            // The logs are different from somewhere on: this one has what was never acknowledged.
            "DIVERGING" => {
                let (epoch, leader_end) = (words.number()?, Offset(words.number()?));
                let known = epochs.entries().iter().rfind(|entry| entry.epoch <= epoch);
                let own_end = known.and_then(|entry| epochs.end_offset_for(entry.epoch, end));
                let common = match own_end {
                    Some(own) if own.epoch < epoch => own.end_offset,
                    Some(own) => own.end_offset.min(leader_end),
                    None => leader_end,
                };
                if log.truncate_to(common.min(end), now_ms())? {
                    println!("broker {own} cuts {topic}-{partition} from {end} to {common}");
                }
            }
            error => return Err(error.into()),
        }
        Ok(())
    }

    /// A follower fetches from its log end offset, which also reports its progress.
    fn fetch(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let partition = TopicPartition::new(words.word()?, words.number()?);
        let (epoch, follower) = (words.number::<i32>()?, words.number()?);
        let (offset, last_epoch) = (Offset(words.number()?), words.number::<i32>()?);
        let log = self.log(&partition)?;
        {
            let metadata = self.cluster.metadata();
            match metadata.get(&partition) {
                Some(known) if known.epoch > epoch => return Ok("FENCED_LEADER_EPOCH".into()),
                Some(known) if known.epoch == epoch && known.leader == self.cluster.id => {}
                _ => return Ok("UNKNOWN_LEADER_EPOCH".into()),
            }
            // An empty log has no epoch.
            match log.leader_epochs().end_offset_for(last_epoch, log.log_end_offset()) {
                Some(end) if end.epoch != last_epoch || end.end_offset < offset => {
                    return Ok(format!("DIVERGING {} {}", end.epoch, end.end_offset).into());
                }
                _ => self.cluster.note(&partition, follower, offset),
            }
        }
        self.cluster.advance(&log);
        let is_coordinators = partition == coordinators();
        if is_coordinators {
            self.coordinator.wake();
            self.cluster.steps.has_records(follower, offset, log.high_watermark());
        }
        self.cluster.wait_while(FETCH_WAIT, || log.log_end_offset() <= offset && !self.is_stopped());
        let read = log.read(offset, FETCH_BYTES, ReadUpTo::LogEnd, true);
        if self.cluster.metadata().get(&partition).is_none_or(|known| known.epoch != epoch) {
            // The log may have been truncated concurrently.
            return Ok("FENCED_LEADER_EPOCH".into());
        }
        let read = read?;
        if is_coordinators {
            self.cluster.steps.before_records(follower, &read.bytes);
        }
        let line = format!("NONE {}", log.high_watermark());
        Ok(Message { line, body: read.bytes.to_vec() })
    }

    /// Whether what lies below an offset is acknowledged, in time and under this epoch.
    fn is_acknowledged(&self, log: &Log, epoch: i32, end: Offset) -> bool {
        self.cluster.advance(log);
        self.cluster.wait_while(REQUEST_TIMEOUT, || log.high_watermark() < end && !self.is_stopped());
        let metadata = self.cluster.metadata();
        let led = self.cluster.led(&metadata, log.topic_partition());
        led.is_some_and(|known| known.epoch == epoch) && log.high_watermark() >= end
    }

    // ---- data partitions ----

    fn leader(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let partition = TopicPartition::new(words.word()?, words.number()?);
        Ok(match self.cluster.metadata().get(&partition) {
            Some(known) if known.leader >= 0 => format!("NONE {}", known.leader).into(),
            _ => "LEADER_NOT_AVAILABLE".into(),
        })
    }

    /// Records of a transaction, or of none where no transactional id comes with them.
    fn produce(&self, mut words: Words<'_>, mut batch: Vec<u8>) -> Result<Message, Fault> {
        let partition = orders(words.number()?);
        let log = self.log(&partition)?;
        let mut verification_guard = None;
        if let Some(id) = words.0.next() {
            let producer = producer(&mut words)?;
            let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
            match log.start_verification(producer_id, 0, producer_epoch, true, now_ms()) {
                Ok(Some(guard)) => verification_guard = Some(guard),
                // The transaction has records here already.
                Ok(None) => {}
                Err(rejection) => return Ok(rejection.error_name().into()),
            }
            if verification_guard.is_some()
                && let Err(error) = self.add_to_transaction(id, producer, &partition)
            {
                return Ok(error.into());
            }
        }
        let (epoch, appended) = {
            let metadata = self.cluster.metadata();
            let Some(led) = self.cluster.led(&metadata, &partition) else {
                return Ok("NOT_LEADER_OR_FOLLOWER".into());
            };
            if led.in_sync.len() < REPLICAS_MIN {
                return Ok("NOT_ENOUGH_REPLICAS".into());
            }
            let request = LeaderRequest {
                origin: AppendOrigin::Client,
                leader_epoch: led.epoch,
                now_ms: now_ms(),
                verification_guard,
                transaction_version: V2.level(),
            };
            (led.epoch, log.append_as_leader(&mut batch, &request))
        };
        match appended {
            Ok(Some(appended)) => match self.is_acknowledged(&log, epoch, appended.last_offset.next()) {
                true => Ok("NONE".into()),
                false => Ok("REQUEST_TIMED_OUT".into()),
            },
            Ok(None) => Ok("CORRUPT_MESSAGE".into()),
            Err(error) => Ok(error.error_name().unwrap_or("UNKNOWN_SERVER_ERROR").into()),
        }
    }

    /// The leader of a partition tells the coordinator that a transaction has records there, before it takes the first one
    /// (KIP-890): else there could be records that no marker ever ends.
    fn add_to_transaction(
        &self,
        id: &str,
        producer: ProducerIdAndEpoch,
        partition: &TopicPartition,
    ) -> Result<(), String> {
        let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
        let TopicPartition { topic, partition } = partition;
        let request = format!("add {id} {producer_id} {producer_epoch} {topic} {partition}").into();
        let coordinator = self.cluster.metadata().get(&coordinators()).map_or(-1, |known| known.leader);
        let answer = call(&address(&self.cluster.folder, coordinator), &request, PATIENCE);
        match answer.map(|answer| answer.line).as_deref() {
            Ok(line) if line.starts_with("NONE") => Ok(()),
            // The client need not look for another leader: it only has to come again.
            Err(_) | Ok("COORDINATOR_LOAD_IN_PROGRESS" | "COORDINATOR_NOT_AVAILABLE" | "NOT_COORDINATOR") => {
                Err("NOT_ENOUGH_REPLICAS".to_owned())
            }
            Ok(error) => Err(error.to_owned()),
        }
    }

    /// WriteTxnMarkers, from the coordinator in whichever process.
    fn write_markers(&self, text: &[u8]) -> Result<Message, Fault> {
        let transactions = decode_markers(text)?;
        let (metadata, results) = {
            let metadata = self.cluster.metadata();
            let lead = |partition: &TopicPartition| {
                let led = self.cluster.led(&metadata, partition).ok_or(MarkerError::NotLeaderOrFollower)?;
                let log = self.root.log(partition).ok_or(MarkerError::UnknownTopicOrPartition)?;
                Ok(LedLog { log, leader_epoch: led.epoch })
            };
            let results = end_transactions(&transactions, now_ms(), lead, |_, _| {});
            (metadata.clone(), results)
        };
        let mut codes = Vec::new();
        for (ended, result) in transactions.iter().zip(results) {
            let code = |(partition, result): (&TopicPartition, Result<Offset, MarkerError>)| {
                let offset = match result {
                    Ok(offset) => offset,
                    Err(error) => return Ok(error_code(error.error_name())),
                };
                let epoch = metadata.get(partition).map_or(-1, |known| known.epoch);
                let is_there = self.is_acknowledged(&*self.log(partition)?, epoch, offset.next());
                // REQUEST_TIMED_OUT
                Ok(if is_there { 0 } else { 7 })
            };
            let each = ended.partitions.iter().zip(result.partitions);
            codes.push(each.map(code).collect::<Result<Vec<i16>, Fault>>()?);
        }
        Ok(Message { line: "NONE".to_owned(), body: encode_codes(&codes) })
    }

    // ---- transactions ----

    /// Asks the coordinator; while the partition is being loaded the request waits for that.
    fn ask(&self, id: &str, ask: impl FnOnce(&Shard, Reply)) -> Message {
        let (reply, answer) = PendingAnswer::new();
        let answer = self.coordinator.hold("", Some(id.as_bytes())).wait().and_then(|shard| {
            ask(&shard, reply);
            answer.wait()
        });
        match answer {
            Ok(producer) => format!("NONE {} {}", producer.producer_id, producer.producer_epoch).into(),
            Err(error) => error.error_name().into(),
        }
    }

    fn init_producer_id(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let id = words.word()?;
        let request = InitProducerIdRequest {
            transaction_timeout_ms: 60_000,
            producer: ProducerIdAndEpoch::NONE,
            enable_two_phase_commit: false,
            keep_prepared_transaction: false,
        };
        Ok(self.ask(id, |shard, reply| shard.init_producer_id(id.as_bytes(), &request, now_ms(), reply)))
    }

    fn add_partitions(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let (id, producer) = (words.word()?, producer(&mut words)?);
        let partitions = PartitionSet::from_iter([(words.word()?, words.number()?)]);
        Ok(self.ask(id, |shard, reply| {
            shard.add_partitions(id.as_bytes(), producer, &partitions, V2, now_ms(), reply);
        }))
    }

    fn end_transaction(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let (id, producer, committed) = (words.word()?, producer(&mut words)?, words.number()?);
        if committed {
            self.cluster.steps.arrived();
        }
        Ok(self.ask(id, |shard, reply| {
            shard.end_transaction(id.as_bytes(), producer, committed, V2, now_ms(), reply);
        }))
    }

    /// Where a log ends, and how many transactions are not finished in it.
    fn state(&self, mut words: Words<'_>) -> Result<Message, Fault> {
        let partition = TopicPartition::new(words.word()?, words.number()?);
        let log = self.log(&partition)?;
        let is_led = self.cluster.led(&self.cluster.metadata(), &partition).is_some();
        let open = match is_led && partition == coordinators() {
            true => {
                let listing = self.coordinator.list_known("", &TransactionFilter::default())?;
                let is_open = |state| {
                    use TransactionState::{CompleteAbort, CompleteCommit, Empty};
                    !matches!(state, Empty | CompleteAbort | CompleteCommit)
                };
                let open = listing.transactions.iter().filter(|row| is_open(row.state)).count();
                open + listing.missing.len()
            }
            false => log.ongoing_transactions().len(),
        };
        Ok(format!("NONE {} {open}", log.log_end_offset()).into())
    }
}

fn producer(words: &mut Words<'_>) -> Result<ProducerIdAndEpoch, Fault> {
    Ok(ProducerIdAndEpoch { producer_id: ProducerId(words.number()?), producer_epoch: words.number()? })
}
