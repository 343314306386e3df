//! Clients with transactions, and what they see of the brokers' troubles.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::coordinator::{Clock as _, ProducerIdAndEpoch, SystemClock};
use redrive::types::{Offset, ProducerId};

use crate::cluster::{BROKERS, ORDERS};
use crate::wire::{Fault, Message, address, call};

/// Longest time for which a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(2);
const BACKOFF: Duration = Duration::from_millis(10);

/// After these a client asks again.
const RETRIED: [&str; 10] = [
    NO_ANSWER,
    "NOT_COORDINATOR",
    "NOT_LEADER_OR_FOLLOWER",
    "LEADER_NOT_AVAILABLE",
    "COORDINATOR_NOT_AVAILABLE",
    "COORDINATOR_LOAD_IN_PROGRESS",
    "REQUEST_TIMED_OUT",
    "NOT_ENOUGH_REPLICAS",
    "KAFKA_STORAGE_ERROR",
    "CONCURRENT_TRANSACTIONS",
];
const NO_ANSWER: &str = "no answer";

/// What the clients are to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// One transaction after the other.
    Run,
    /// One transaction, which is committed.
    Once,
    /// Begin none.
    Rest,
    /// End, once what was begun is decided.
    End,
    /// End at once.
    GiveUp,
}

/// Tells the clients what to do.
pub(crate) struct Baton {
    phase: Mutex<Phase>,
    changed: Condvar,
}

impl Default for Baton {
    fn default() -> Self {
        Self { phase: Mutex::new(Phase::Run), changed: Condvar::new() }
    }
}

impl Baton {
    fn phase(&self) -> MutexGuard<'_, Phase> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set(&self, phase: Phase) {
        *self.phase() = phase;
        self.changed.notify_all();
    }
}

/// What a client was told of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    Aborted,
    /// It was fenced before it heard.
    Unknown,
}

/// A request that was not answered at once as it should be.
#[derive(Clone, Debug)]
pub(crate) struct Trouble {
    pub(crate) since: Duration,
    pub(crate) request: String,
    /// One after the other, with how many times.
    pub(crate) answers: Vec<(String, usize)>,
    /// How long it took until all was well, or until it was given up.
    pub(crate) took: Duration,
}

pub(crate) struct Client<'r> {
    pub(crate) id: String,
    pub(crate) folder: &'r Path,
    pub(crate) begin: Instant,
    pub(crate) baton: &'r Baton,
    /// Decides which transactions are aborted.
    pub(crate) seed: u64,
    pub(crate) seen: Mutex<Seen>,
}

#[derive(Default)]
pub(crate) struct Seen {
    /// By number.
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) troubles: Vec<Trouble>,
    pub(crate) is_resting: bool,
    /// Who leads what, as far as is known.
    leaders: BTreeMap<String, i32>,
}

impl Client<'_> {
    pub(crate) fn seen(&self) -> MutexGuard<'_, Seen> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has one transaction after the other, as long as it is to.
    pub(crate) fn run(&self) {
        let (mut producer, mut had_one) = (None, false);
        for number in 0.. {
            had_one = match self.next_phase(had_one) {
                Phase::Run => false,
                Phase::Once => true,
                _ => return,
            };
            let committed = had_one || !is_aborted(self.seed, &self.id, number);
            let ended = match producer {
                Some(producer) => Ok(producer),
                None => self.ask_coordinator("InitProducerId", "init", None),
            };
            let ended = ended.and_then(|producer| self.transaction(producer, number, committed));
            let outcome = match (&ended, committed) {
                (Ok(_), true) => Outcome::Committed,
                (Ok(_), false) => Outcome::Aborted,
                (Err(_), _) => Outcome::Unknown,
            };
            self.seen().outcomes.push(outcome);
            // A fenced producer reinitializes.
            producer = ended.ok();
        }
    }

    /// Waits for something to do.
    fn next_phase(&self, had_one: bool) -> Phase {
        self.seen().is_resting = true;
        let is_resting = |phase: &mut Phase| *phase == Phase::Rest || had_one && *phase == Phase::Once;
        let phase = self.baton.changed.wait_while(self.baton.phase(), is_resting);
        let phase = phase.unwrap_or_else(PoisonError::into_inner);
        // Before the phase can change again.
        self.seen().is_resting = !matches!(*phase, Phase::Run | Phase::Once);
        *phase
    }

    /// Gives back the producer of the next one.
    fn transaction(
        &self,
        producer: ProducerIdAndEpoch,
        number: usize,
        committed: bool,
    ) -> Result<ProducerIdAndEpoch, Fault> {
        for partition in 0..ORDERS {
            let value = format!("{} {number}", self.id);
            let mut builder = BatchBuilder::new(Offset(0));
            builder.producer(producer.producer_id, producer.producer_epoch, 0).transactional();
            let (timestamp, value) = (SystemClock.now_ms(), Some(value.as_bytes()));
            builder.push(&NewRecord { timestamp, key: None, value, headers: &[] })?;
            let ProducerIdAndEpoch { producer_id, producer_epoch } = producer;
            let line = format!("produce {partition} {} {producer_id} {producer_epoch}", self.id);
            let request = Message { line, body: builder.build()? };
            let what = format!("Produce {number} to orders-{partition}");
            self.ask(&what, &format!("leader orders {partition}"), &request)?;
        }
        let outcome = if committed { "true" } else { "false" };
        self.ask_coordinator(&format!("EndTxn {number}"), "end", Some((producer, outcome)))
    }

    fn ask_coordinator(
        &self,
        what: &str,
        request: &str,
        arguments: Option<(ProducerIdAndEpoch, &str)>,
    ) -> Result<ProducerIdAndEpoch, Fault> {
        let mut line = format!("{request} {}", self.id);
        if let Some((ProducerIdAndEpoch { producer_id, producer_epoch }, outcome)) = arguments {
            line += &format!(" {producer_id} {producer_epoch} {outcome}");
        }
        let answer = self.ask(what, &format!("coordinator {}", self.id), &line.into())?;
        let mut words = answer.words();
        words.word()?;
        Ok(ProducerIdAndEpoch { producer_id: ProducerId(words.number()?), producer_epoch: words.number()? })
    }

    /// Sends a request to the leader, retrying on retriable errors.
    fn ask(&self, what: &str, leader: &str, request: &Message) -> Result<Message, Fault> {
        let (begin, mut trouble) = (Instant::now(), None);
        loop {
            let answer = self.ask_once(leader, request);
            let error = match &answer {
                Some(answer) => answer.words().word()?,
                None => NO_ANSWER,
            };
            let mut seen = self.seen();
            if error != "NONE" {
                let since = begin.duration_since(self.begin);
                let at = *trouble.get_or_insert_with(|| seen.begin_trouble(since, what));
                seen.troubles[at].note(error);
            }
            if let Some(at) = trouble {
                seen.troubles[at].took = begin.elapsed();
            }
            drop(seen);
            match answer {
                Some(answer) if error == "NONE" => return Ok(answer),
                _ if !RETRIED.contains(&error) || *self.baton.phase() == Phase::GiveUp => {
                    return Err(error.into());
                }
                _ => thread::sleep(BACKOFF),
            }
        }
    }

    fn ask_once(&self, leader: &str, request: &Message) -> Option<Message> {
        let known = self.seen().leaders.get(leader).copied();
        let broker = known.or_else(|| {
            // Whichever broker answers.
            (0..BROKERS).find_map(|broker| {
                let answer = call(&address(self.folder, broker), &leader.into(), PATIENCE / 10).ok()?;
                answer.line.strip_prefix("NONE ")?.parse().ok()
            })
        })?;
        let answer = call(&address(self.folder, broker), request, PATIENCE).ok();
        let mut seen = self.seen();
        match &answer {
            Some(answer)
                if ["NONE", "CONCURRENT_TRANSACTIONS"].iter().any(|word| answer.line.starts_with(word)) =>
            {
                seen.leaders.insert(leader.to_owned(), broker);
            }
            Some(_) => drop(seen.leaders.remove(leader)),
            // It may lead nothing any more.
            None => seen.leaders.retain(|_, other| *other != broker),
        }
        answer
    }
}

impl Seen {
    fn begin_trouble(&mut self, since: Duration, request: &str) -> usize {
        let (request, answers) = (request.to_owned(), Vec::new());
        self.troubles.push(Trouble { since, request, answers, took: Duration::ZERO });
        self.troubles.len() - 1
    }
}

impl Trouble {
    fn note(&mut self, error: &str) {
        match self.answers.last_mut() {
            Some((last, times)) if last == error => *times += 1,
            _ => self.answers.push((error.to_owned(), 1)),
        }
    }
}

/// One in five, and the same ones with the same seed.
fn is_aborted(seed: u64, id: &str, number: usize) -> bool {
    mix(seed, id.bytes().chain(number.to_be_bytes())).is_multiple_of(5)
}

/// A number that looks like chance, and is the same each time.
pub(crate) fn mix(seed: u64, bytes: impl IntoIterator<Item = u8>) -> u64 {
    let step = |sum: u64, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let sum = bytes.into_iter().fold(seed ^ 0xcbf2_9ce4_8422_2325, step);
    (sum ^ sum >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32
}
