//! The operations that run on an open store. Each registers its writes in the model before it calls the store.
//!
//! [`Action::run`] leads to every operation. One that finds nothing to work on, such as no topic, does nothing.
//!
//! The result of a call goes through one of these methods. They return a violation for an error without an excuse, `None`
//! if the caller has got no acknowledgement, and otherwise the value.
//!
//! | method | excuses an error | counts the operation as a success |
//! |---|---|---|
//! | [`Action::answer`] | if its caller says so | no |
//! | [`Action::answer_if_ok`] | always | no |
//! | [`Action::finish`] | after a fault, or during a close | yes |
//! | [`Action::finish_write`] | also during an operation that interrupts writes | yes |

mod broker;
mod producer;
mod reader;
mod replica;
mod sequences;
mod table;
mod topic;

use std::fmt::Display;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use redrive::{Store, StoreError, Topic};
use redrive_tests::logs::Rng;

pub(crate) use self::broker::Client;
pub(crate) use self::producer::Prepared;
pub(crate) use self::reader::Waiter;
pub(crate) use self::replica::{Replicator, Unfetched, catch_up};
pub(crate) use self::sequences::Sequencer;
pub(crate) use self::table::KeptSnapshot;
use crate::history::{Focus, Operation};
use crate::model::{Place, TOPICS, Target, Write};
use crate::observe::topic_number;
use crate::offline::BackupTarget;
use crate::process::Process;
use crate::rules::{Checked, Invariant};
use crate::trace;
use crate::world::World;

/// Among so many keys, a history seldom draws one twice.
const MANY_KEYS: u64 = 1 << 20;

/// One operation in progress.
pub(crate) struct Action<'a> {
    pub(crate) world: &'a World<'a>,
    pub(crate) process: &'a Process,
    pub(crate) operation: Operation,
    /// The other operations of the step.
    pub(crate) concurrent: Vec<Operation>,
    pub(crate) random: Rng,
    /// The result of [`Operation::Backup`].
    pub(crate) backup: Option<BackupTarget>,
}

/// A partition that an operation works on.
#[derive(Clone)]
struct Chosen {
    topic: Topic,
    place: Place,
}

impl<'a> Action<'a> {
    pub(crate) fn run(&mut self) -> Checked {
        match self.operation {
            Operation::Commit | Operation::CommitLarge => self.commit(),
            Operation::CommitMany => self.commit_many(),
            Operation::CommitTogether => self.commit_together(),
            Operation::Prepare => self.prepare(),
            Operation::CommitPrepared => self.commit_prepared(),
            Operation::Abort => self.abort(),
            Operation::NewProducer => self.new_producer(),
            Operation::FencedCommit => self.fenced_commit(),
            Operation::Append | Operation::AppendMany => self.append(),
            Operation::AppendIdempotent => self.append_idempotent(),
            Operation::AppendOldEpoch => self.append_old_epoch(),
            Operation::AppendInvalid => self.append_invalid(),
            Operation::BrokerInit
            | Operation::BrokerSend
            | Operation::BrokerSendOffsets
            | Operation::BrokerEnd
            | Operation::BrokerFencedSend => self.run_client(),
            Operation::BrokerOverlap => self.overlap_clients(),
            Operation::CommitOffsets => self.commit_offsets(),
            Operation::DeleteOffsets => self.delete_offsets(),
            Operation::CreateTopic => self.create_topic(),
            Operation::GrowTopic | Operation::ReconfigureTopic => self.change_topic(),
            Operation::DeleteTopic => self.delete_topic(),
            Operation::ReplaceTopic => self.replace_topic(),
            Operation::DeleteRecords => self.delete_records(),
            Operation::Compact => self.compact(),
            Operation::Sync => self.finish("sync", self.store().sync()).map(drop),
            Operation::FreeSpace => self.free_space(),
            Operation::Backup => self.back_up(),
            Operation::WriteInternal => self.write_internal(),
            Operation::Read => self.read(),
            Operation::Wait => self.wait(),
            Operation::KeepTable => self.keep_table(),
            Operation::ReadTable => self.read_table(),
            Operation::LoadWideTable => self.load_wide_table(),
            Operation::Inspect => self.inspect(),
            Operation::Idle | Operation::Rest => self.idle(Duration::ZERO),
            Operation::StepClock => self.step_clock(),
            Operation::SetClockBack => self.set_clock_back(),
            Operation::Diverge => self.diverge(),
            Operation::ChangeRole => self.change_role(),
            Operation::Refetch => self.refetch(),
            Operation::Close => self.finish("close", self.process.close()).map(drop),
            Operation::Crash => self.crash(),
            Operation::Settle => self.end_transactions(),
            Operation::OpenReadOnly | Operation::OpenWithoutSegment | Operation::Open => {
                unreachable!("{:?} needs a closed store", self.operation)
            }
        }
    }

    fn store(&self) -> &'a Store {
        &self.process.store
    }

    fn step_clock(&mut self) -> Checked {
        // Beyond a retry, a transaction timeout, a retention limit, and each kind of expiration.
        let seconds = *self.random.pick(&[11_u64, 70, 70, 4000, 100_000, 700_000]);
        self.idle(Duration::from_secs(seconds))?;

        // An id that has expired starts again at epoch 0, while its old producer may still be there.
        let expires_ids = seconds.cast_signed() * 1000 > self.world.settings.id_expiration_ms;
        if expires_ids && self.concurrent.is_empty() && self.random.once_in(2) {
            self.new_producer()?;
            self.commit_together()?;
        }
        Ok(())
    }

    fn set_clock_back(&mut self) -> Checked {
        let step = Duration::from_secs(*self.random.pick(&[2, 30, 300]));
        trace(|| format!("  the clock is set back by {step:?}"));
        self.world.set_clock_back(step);
        self.idle(Duration::ZERO)
    }

    /// Crashes after a random delay. Most crashes are also aimed at the moment after a concurrent acknowledgement.
    fn crash(&mut self) -> Checked {
        let answers = *self.random.pick(&[0, 1, 1, 2]);
        self.process.answers_until_crash.store(answers, Relaxed);

        let is_aimed = answers > 0 && !self.concurrent.is_empty();
        let delay_ms = self.random.below(if is_aimed { 300 } else { 30 });
        thread::sleep(Duration::from_millis(delay_ms));

        self.world.crash(self.random.draw());
        self.world.count_success(Operation::Crash);
        Ok(())
    }

    /// Sets the wall clock forward, and gives the background tasks some time.
    fn idle(&mut self, clock_step: Duration) -> Checked {
        trace(|| format!("  the clock steps by {clock_step:?}"));
        self.world.scheduler.step_wall_clock(clock_step);
        thread::sleep(Duration::from_millis(self.random.below(600)));
        self.world.count_success(self.operation);
        Ok(())
    }

    /// Whether the store has a reason to fail any call.
    fn may_fail(&self) -> bool {
        self.process.has_faulted
            || self.world.disk.struck().is_some()
            || self.concurrent.contains(&Operation::Close)
    }

    /// Whether the store has a reason to fail a call on a partition or a producer.
    fn may_be_interrupted(&self) -> bool {
        // A replacement fails concurrent commits, whose threads then take new producers.
        let may_be_fenced = self.operation == Operation::ReplaceTopic && !self.concurrent.is_empty();
        self.may_fail() || may_be_fenced || self.concurrent.iter().any(|other| other.interrupts_writes())
    }

    /// Returns what the caller gets to see of a result. A process that has died acknowledges nothing.
    fn answer<T, E: Display>(&self, call: &str, result: Result<T, E>, may_fail: bool) -> Checked<Option<T>> {
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| "ok".to_owned());
        trace(|| format!("  {:?}: {call}: {outcome}", self.operation));
        Invariant::Availability
            .require(may_fail || result.is_ok(), || format!("{call} failed: {outcome}"))?;
        Ok(result.ok().filter(|_| !self.process.is_dead(self.world)))
    }

    /// Takes the result of a call that may always fail.
    fn answer_if_ok<T, E: Display>(&self, call: &str, result: Result<T, E>) -> Checked<Option<T>> {
        let may_fail = true;
        self.answer(call, result, may_fail)
    }

    /// Takes the result of an operation's main call, which only a fault may fail.
    fn finish<T>(&self, call: &str, result: Result<T, StoreError>) -> Checked<Option<T>> {
        self.counted(self.answer(call, result, self.may_fail()))
    }

    /// Takes the result of a main call that a concurrent change may fail too.
    fn finish_write<T>(&self, call: &str, result: Result<T, StoreError>) -> Checked<Option<T>> {
        self.counted(self.answer(call, result, self.may_be_interrupted()))
    }

    /// Counts an acknowledgement as a success, and crashes if [`crash`](Self::crash) has aimed at it.
    fn counted<T>(&self, answer: Checked<Option<T>>) -> Checked<Option<T>> {
        if let Ok(Some(_)) = answer {
            self.world.count_success(self.operation);
            let answers = &self.process.answers_until_crash;
            if answers.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)) == Ok(1) {
                self.world.crash(self.world.disk.fingerprint());
                self.world.count_event("crashes at acknowledgements", 1);
            }
        }
        answer
    }

    /// Returns the topic names, starting at a random one.
    fn names(&mut self) -> [&'static str; 4] {
        let mut names = TOPICS;
        names.rotate_left(self.random.pick_weighted(&[(0, 5), (1, 3), (2, 1), (3, 1)]));
        names
    }

    fn choose_partition(&mut self) -> Option<Chosen> {
        let topic = self.names().into_iter().find_map(|name| self.store().get_topic(name))?;
        let partition = self.random.below(topic.partition_count().unsigned_abs().into()) as i32;
        let place = Place { topic: topic_number(&topic), partition };
        Some(Chosen { topic, place })
    }

    /// In a history with a focus, usually returns the topic that the focus is about. `None` leaves the choice to the caller.
    fn focused_topic(&mut self) -> Option<Topic> {
        if self.world.settings.focus == Focus::Offsets {
            return self.store().get_topic("__consumer_offsets");
        }
        let is_focused = self.world.settings.focus != Focus::Everything && !self.random.once_in(5);
        self.choose_partition().filter(|_| is_focused).map(|chosen| chosen.topic)
    }

    /// Most histories have few keys, so that compaction removes much. In the others it leaves long runs of records.
    fn choose_key(&mut self) -> String {
        let is_repeated = self.random.once_in(self.world.settings.repeated_key_rate);
        let keys = if is_repeated { self.world.settings.repeated_keys } else { MANY_KEYS };
        format!("key-{}", self.random.below(keys))
    }

    /// Chooses a record's partition and key.
    fn choose_target(&mut self) -> Option<(Chosen, String)> {
        let mut chosen = self.choose_partition()?;
        let key = self.choose_key();
        if self.world.settings.focus == Focus::Tables {
            chosen.place.partition = chosen.topic.partition_for(&key);
        }
        Some((chosen, key))
    }

    /// Chooses the length of a value. Some are long, because only a batch that spans sectors can be torn.
    fn choose_len(&mut self) -> usize {
        let is_long = self.world.settings.focus == Focus::TornWrites || self.random.once_in(30);
        *self.random.pick(if is_long { &[600, 1500] } else { &[8, 8, 40, 100][..] })
    }

    /// Gives a write a timestamp of the client's. Some are old, so that a log's timestamps are out of order.
    fn choose_timestamp(&mut self, serial: usize) -> i64 {
        let write = &mut self.world.model().writes[serial];
        write.time_ms -= *self.random.pick(&[0, 0, 0, 300, 100_000]);
        *write.timestamp.insert(write.time_ms)
    }

    /// Adds a write to the model, and returns its serial number.
    fn register(&self, transaction: usize, chosen: &Chosen, target: Target, len: Option<usize>) -> usize {
        let Chosen { topic, place } = chosen;
        // A follower's log may be truncated at the moment.
        let end = topic.partition(place.partition).ok().filter(|_| !self.world.is_replicated());
        let offset_min = end.map_or(0, |partition| partition.offsets().log_end_offset.0);
        let time_ms = self.world.scheduler.now_ms();

        let mut model = self.world.model();
        let step = model.step;
        let write = Write {
            transaction,
            place: *place,
            target,
            len,
            step,
            time_ms,
            timestamp: None,
            has_headers: false,
            offset_min,
            offset: None,
        };

        let serial = model.writes.len();
        trace(|| {
            format!(
                "  {serial} in transaction {transaction}: {}-{} {:?} {len:?}",
                topic.name(),
                place.partition,
                write.target
            )
        });
        model.writes.push(write);
        serial
    }
}
