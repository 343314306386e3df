//! Coordinator services for a multi-broker cluster: replication progress, marker delivery and unique producer ids.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::thread;
use std::time::Duration;

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::coordinator::{
    MarkerResponse, MarkerSender, Ownership, PartitionLeader, ProducerIds, Replication,
};
use redrive::log::Log;
use redrive::log_dir::EndedTransaction;
use redrive::types::{Offset, ProducerId, TopicPartition};

use crate::cluster::{Leadership, Metadata, REPLICAS_MIN, coordinators};
use crate::steps::Steps;
use crate::wire::{Fault, Message, Words, address, call};

/// Longest time that one broker waits for another.
pub(crate) const PATIENCE: Duration = Duration::from_secs(2);

/// What a broker knows of the others.
pub(crate) struct Cluster {
    pub(crate) id: i32,
    pub(crate) folder: PathBuf,
    pub(crate) steps: Steps,
    /// Appends hold the read lock, so that none runs under a stale epoch.
    pub(crate) metadata: RwLock<Metadata>,
    progress: Mutex<Progress>,
    changed: Condvar,
}

/// Of the partitions that this broker leads.
#[derive(Default)]
struct Progress {
    /// Up to where each follower has a log.
    followers: BTreeMap<(TopicPartition, i32), Offset>,
    /// Where logs ended when followers were woken.
    ends: BTreeMap<TopicPartition, Offset>,
}

impl Cluster {
    pub(crate) fn new(id: i32, folder: PathBuf) -> Self {
        let (steps, metadata, progress) = (Steps::default(), RwLock::default(), Mutex::default());
        Self { id, folder, steps, metadata, progress, changed: Condvar::new() }
    }

    pub(crate) fn metadata(&self) -> RwLockReadGuard<'_, Metadata> {
        self.metadata.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Under what this broker leads a partition.
    pub(crate) fn led<'m>(
        &self,
        metadata: &'m Metadata,
        partition: &TopicPartition,
    ) -> Option<&'m Leadership> {
        metadata.get(partition).filter(|known| known.leader == self.id)
    }

    /// A follower has a log up to an offset.
    pub(crate) fn note(&self, partition: &TopicPartition, follower: i32, offset: Offset) {
        self.progress().followers.insert((partition.clone(), follower), offset);
    }

    /// Whether a follower has all of a log. It may count as in sync from then on: whatever was found to be replicated without it
    /// lies below the log end.
    pub(crate) fn has_all(&self, log: &Log, follower: i32) -> bool {
        let followers = &self.progress().followers;
        followers.get(&(log.topic_partition().clone(), follower)) == Some(&log.log_end_offset())
    }

    /// What is known of these followers is not so any more.
    pub(crate) fn forget(&self, partition: &TopicPartition, is_gone: impl Fn(i32) -> bool) {
        self.progress().followers.retain(|(of, follower), _| of != partition || !is_gone(*follower));
    }

    /// Raises the high watermark of a log that this broker leads, and wakes who waits for that.
    pub(crate) fn advance(&self, log: &Log) {
        // Refused only where the log was cut just now, for another leader.
        if let Ok(Some(_)) = log.increment_high_watermark(self.replicated(log)) {
            self.wake();
        }
    }

    pub(crate) fn wake(&self) {
        // Prevents a lost wakeup between a waiter's check and its sleep.
        drop(self.progress());
        self.changed.notify_all();
    }

    /// Waits for others, for so long at most.
    pub(crate) fn wait_while(&self, at_most: Duration, mut is_waiting: impl FnMut() -> bool) {
        drop(self.changed.wait_timeout_while(self.progress(), at_most, |_| is_waiting()));
    }
}

impl Replication for Cluster {
    /// As with `acks=all`: what every replica has that is in sync, as long as there are enough of them.
    fn replicated(&self, log: &Log) -> Offset {
        let (metadata, partition) = (self.metadata(), log.topic_partition());
        let Some(Leadership { in_sync, .. }) = self.led(&metadata, partition) else {
            return log.high_watermark();
        };
        let (mut progress, end) = (self.progress(), log.log_end_offset());
        if progress.ends.insert(partition.clone(), end) != Some(end) {
            self.changed.notify_all();
        }
        if in_sync.len() < REPLICAS_MIN {
            return log.high_watermark();
        }
        let has = |broker: &i32| match *broker == self.id {
            true => end,
            false => progress.followers.get(&(partition.clone(), *broker)).copied().unwrap_or_default(),
        };
        in_sync.iter().map(has).min().unwrap_or_default()
    }
}

/// Sends markers to the processes that lead the partitions.
pub(crate) struct Markers(pub(crate) Arc<Cluster>);

impl MarkerSender for Markers {
    fn leader(&self, partition: &TopicPartition) -> PartitionLeader {
        match self.0.metadata().get(partition) {
            Some(known) if known.leader >= 0 => PartitionLeader::Broker(known.leader),
            // Nothing is deleted here.
            _ => PartitionLeader::Unknown,
        }
    }

    fn ownership(&self, _: i32, epoch: i32) -> Ownership {
        match self.0.metadata().get(&coordinators()) {
            Some(known) if known.epoch > epoch => Ownership::Superseded,
            Some(known) if known.epoch == epoch && known.leader == self.0.id => Ownership::Confirmed,
            _ => Ownership::Unconfirmed,
        }
    }

    fn send(&self, broker: i32, transactions: &[EndedTransaction], response: MarkerResponse) {
        let (cluster, transactions) = (Arc::clone(&self.0), transactions.to_vec());
        thread::spawn(move || {
            cluster.steps.before_markers(broker, &transactions);
            let request = Message { line: "markers".to_owned(), body: encode_markers(&transactions) };
            let answer = call(&address(&cluster.folder, broker), &request, PATIENCE);
            // Without an answer the response is dropped, which says so.
            if let Some(codes) = answer.ok().and_then(|answer| decode_codes(&answer.body).ok()) {
                cluster.steps.after_markers(&transactions);
                response.answer(codes);
            }
        });
    }
}

/// A line for each transaction.
fn encode_markers(transactions: &[EndedTransaction]) -> Vec<u8> {
    let line = |ended: &EndedTransaction| {
        let TransactionMarker { producer_id, producer_epoch, end } = ended.marker;
        let EndTransactionMarker { committed, coordinator_epoch } = end;
        let version = ended.transaction_version;
        let partitions = ended.partitions.iter().map(|one| format!(" {} {}", one.topic, one.partition));
        let partitions: String = partitions.collect();
        format!("{producer_id} {producer_epoch} {committed} {coordinator_epoch} {version}{partitions}\n")
    };
    transactions.iter().map(line).collect::<String>().into_bytes()
}

pub(crate) fn decode_markers(text: &[u8]) -> Result<Vec<EndedTransaction>, Fault> {
    let transaction = |line: &str| {
        let mut words = Words(line.split_whitespace());
        let (producer_id, producer_epoch) = (ProducerId(words.number()?), words.number()?);
        let (committed, coordinator_epoch) = (words.number()?, words.number()?);
        let (transaction_version, mut partitions) = (words.number()?, Vec::new());
        while let Some(topic) = words.0.next() {
            partitions.push(TopicPartition::new(topic, words.number()?));
        }
        let end = EndTransactionMarker { committed, coordinator_epoch };
        let marker = TransactionMarker { producer_id, producer_epoch, end };
        Ok(EndedTransaction { marker, transaction_version, partitions })
    };
    std::str::from_utf8(text)?.lines().map(transaction).collect()
}

/// A line for each transaction, with a code for each partition.
pub(crate) fn encode_codes(codes: &[Vec<i16>]) -> Vec<u8> {
    let line = |codes: &Vec<i16>| {
        let codes: Vec<String> = codes.iter().map(i16::to_string).collect();
        codes.join(" ") + "\n"
    };
    codes.iter().map(line).collect::<String>().into_bytes()
}

fn decode_codes(text: &[u8]) -> Result<Vec<Vec<i16>>, Fault> {
    let codes = |line: &str| Ok(line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?);
    std::str::from_utf8(text)?.lines().map(codes).collect()
}

/// Producer ids in blocks that the controller gives out, each of them once. What a broker has left of one is lost with it.
pub(crate) struct ProducerIdBlocks {
    pub(crate) controller: PathBuf,
    left: Arc<Mutex<Left>>,
}

#[derive(Default)]
struct Left {
    ids: Range<i64>,
    is_asked: bool,
}

impl ProducerIdBlocks {
    pub(crate) fn new(controller: PathBuf) -> Self {
        Self { controller, left: Arc::default() }
    }
}

impl ProducerIds for ProducerIdBlocks {
    /// Does not wait for the controller, since other requests wait for this one: with `None` the client comes again.
    fn next(&self) -> Option<ProducerId> {
        let mut left = self.left.lock().unwrap_or_else(PoisonError::into_inner);
        let next = left.ids.next();
        if left.ids.is_empty() && !left.is_asked {
            left.is_asked = true;
            let (controller, shared) = (self.controller.clone(), Arc::clone(&self.left));
            thread::spawn(move || {
                let block = ask_for_ids(&controller);
                let mut left = shared.lock().unwrap_or_else(PoisonError::into_inner);
                *left = Left { ids: block.unwrap_or_default(), is_asked: false };
            });
        }
        next.map(ProducerId)
    }
}

fn ask_for_ids(controller: &std::path::Path) -> Result<Range<i64>, Fault> {
    let answer = call(controller, &"producer-ids".into(), PATIENCE)?;
    let mut words = answer.words();
    Ok(words.number()?..words.number()?)
}
