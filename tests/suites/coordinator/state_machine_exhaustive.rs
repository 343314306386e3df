//! Walks through every state that one transactional id of a small coordinator can reach: all requests of all clients, appends
//! that are acknowledged, fail, or fail and are in the log all the same, new coordinators, ids that are forgotten. Whatever
//! clients and partitions are told on the way must hold together.
//!
//! Epochs are followed near 0 and near 32766, with a few producer ids. The clock stands still, so that states meet again.

use std::collections::HashSet;
use std::rc::Rc;

use redrive::coordinator::{
    AppendFailure, Completion, CoordinatorConfig, CoordinatorError, Expiry, IllegalTransition,
    InitProducerId, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, Transaction,
    TransactionVersion, TransitMetadata, is_valid_transition,
};
use redrive::transaction_log::TransactionState;
use redrive::types::ProducerId;
use redrive_tests::scale::scaled;
use serde_json::json;

use crate::state_machine_cases::{load, record};

const NOW: i64 = 1000;

/// Producer ids from 10 up to this one, and without it, are allocated.
const PRODUCER_IDS_END: i64 = 13;

/// Epochs between these are left out.
const EPOCHS_LOW_MAX: i16 = 2;
const EPOCHS_HIGH_MIN: i16 = 32765;
/// States that a short run explores.
const QUICK_WORLDS: usize = 20_000;

/// A planted bug in the state machine's caller, which an invariant must catch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    /// Markers are sent before the decision is acknowledged.
    EarlyMarkers,
    /// A new coordinator misses the last record.
    LostRecord,
    /// The client gets the producer that is stored, not the answer.
    StoredProducer,
    /// A failed append is not reported to the state machine.
    ForgottenFailure,
    /// Partitions are added for the id's current producer instead of the requester.
    AnyProducer,
    /// A record is acknowledged twice.
    Twice,
}

/// What clients and partitions were told does not hold together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    /// A transaction was committed and aborted.
    Outcome,
    /// A producer got an epoch that is older than another's, or that another new producer has.
    EpochWentBack,
    /// A fenced producer went on.
    Fenced,
    /// A client got the epoch that is left for the coordinator.
    LastEpoch,
    /// Something is pending, and nothing is in flight.
    Pending,
    /// A state followed that must not, or a fault of the coordinator came up.
    Transition,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum Flight {
    Transit(TransitMetadata, Asked),
    Tombstone(Expiry),
}

/// What a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Asked {
    Init(Option<ProducerIdAndEpoch>),
    Add(ProducerIdAndEpoch),
    End(ProducerIdAndEpoch, bool),
    Nothing,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    transaction: Option<Transaction>,
    completion: Option<Completion>,
    flight: Option<Flight>,
    /// The newest acknowledged record, and those after it that may or may not be there for the next coordinator.
    log: Vec<Option<Transaction>>,
    next_producer_id: i64,
    /// What is known of the last transaction outside: committed or aborted.
    outcome: Option<bool>,
    /// The newest producer that a client has, and whether that client was a new one.
    newest: (ProducerIdAndEpoch, bool),
}

/// Newer producers are larger: producer ids are allocated in order.
fn age(producer: ProducerIdAndEpoch) -> (i64, i16) {
    (producer.producer_id.0, producer.producer_epoch)
}

struct Walk {
    server: TransactionVersion,
    bug: Option<Bug>,
    config: CoordinatorConfig,
    partitions: [PartitionSet; 2],
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A request of a client that uses this version, about this partition if one is added.
    Ask(Asked, TransactionVersion, usize),
    Acknowledged,
    /// With this error, and whether the record is in the log all the same.
    Failed(i16, bool),
    OneMarker,
    AllMarkers,
    /// The id was idle for long.
    Idle,
    /// Another coordinator takes over, with so many records that were not acknowledged.
    Restart(usize),
}

#[derive(Default, Debug)]
struct Counts {
    worlds: usize,
    events: usize,
}

impl Walk {
    fn init(&self, expected: Option<ProducerIdAndEpoch>) -> InitProducerId {
        let request = InitProducerIdRequest {
            transaction_timeout_ms: 60_000,
            producer: expected.unwrap_or(ProducerIdAndEpoch::NONE),
            enable_two_phase_commit: false,
            keep_prepared_transaction: false,
        };
        InitProducerId::new(b"x", &request, &self.config).expect("a request that is allowed")
    }

    /// The record as a later coordinator reads it.
    fn logged(&self, transaction: &Transaction) -> Transaction {
        Transaction::from(&transaction.to_metadata(self.server.value_version()))
    }

    /// What a client asks for; nothing where that changes nothing, or no producer id is left to allocate.
    fn ask(
        &self,
        world: &World,
        asked: Asked,
        client: TransactionVersion,
        partition: usize,
    ) -> Result<Option<World>, Broken> {
        let mut allocated = world.next_producer_id;
        let mut allocate = || {
            allocated += 1;
            (allocated <= PRODUCER_IDS_END).then_some(ProducerId(allocated - 1))
        };
        let mut transaction = match (&world.transaction, asked) {
            (Some(transaction), _) => transaction.clone(),
            (None, Asked::Init(expected)) => match allocate() {
                Some(fresh) => Transaction::new(fresh, &self.init(expected), NOW),
                None => return Ok(None),
            },
            (None, _) => return Ok(None),
        };
        let mut operation = |fresh| match asked {
            Asked::Init(expected) => {
                transaction.init_producer_id(&self.init(expected), self.server, fresh, NOW)
            }
            Asked::Add(_) if self.bug == Some(Bug::AnyProducer) => {
                transaction.add_partitions(transaction.producer(), &self.partitions[partition], client, NOW)
            }
            Asked::Add(producer) => {
                transaction.add_partitions(producer, &self.partitions[partition], client, NOW)
            }
            Asked::End(producer, committed) => transaction.end(producer, committed, client, fresh, NOW),
            Asked::Nothing => transaction.abort(self.server, fresh, NOW),
        };
        let mut step = operation(None);
        if step == Ok(Step::AllocateProducerId) {
            let Some(fresh) = allocate() else { return Ok(None) };
            step = operation(Some(fresh));
        }
        match step {
            Ok(Step::Append(transit)) => {
                let transaction = Some(transaction);
                let world = World { transaction, next_producer_id: allocated, ..world.clone() };
                self.send(world, transit, asked).map(Some)
            }
            // Only a record changes what is known of an id.
            _ if world.transaction.as_ref() != Some(&transaction) => Err(Broken::Transition),
            Ok(Step::Answer(answer)) => {
                let mut world = world.clone();
                world.answer(asked, Ok(answer), false).map(|()| Some(world))
            }
            Ok(Step::AllocateProducerId) => Err(Broken::Transition),
            // What Kafka tells a fenced client once the epochs are used up.
            Err(CoordinatorError::IllegalTransition(IllegalTransition::EpochExhausted)) => Ok(None),
            Err(CoordinatorError::IllegalTransition(_)) => Err(Broken::Transition),
            Err(_) => Ok(None),
        }
    }

    fn send(&self, mut world: World, transit: TransitMetadata, asked: Asked) -> Result<World, Broken> {
        let target = transit.target();
        let from = world.transaction.as_ref().map(Transaction::state);
        if !from.is_some_and(|from| is_valid_transition(from, target.state())) {
            return Err(Broken::Transition);
        }
        if self.bug == Some(Bug::EarlyMarkers) && target.state().is_pending_completion() {
            world.outcome = Some(target.state() == TransactionState::PrepareCommit);
        }
        world.flight = Some(Flight::Transit(transit, asked));
        Ok(world)
    }

    /// The record in flight is acknowledged.
    fn acknowledge(&self, world: &World) -> Result<World, Broken> {
        let mut world = world.clone();
        let transaction = world.transaction.as_mut().expect("a transaction");
        match world.flight.take().expect("a record in flight") {
            Flight::Tombstone(expiry) => {
                if !transaction.end_expiry(expiry, true) {
                    return Err(Broken::Transition);
                }
                (world.transaction, world.log, world.outcome) = (None, vec![None], None);
            }
            Flight::Transit(transit, asked) => {
                let record = self.logged(transit.target());
                let begun = begins(transaction.state(), record.state());
                let again = transit.clone();
                let illegal = |_| Broken::Transition;
                let mut completed = transaction.complete(transit, NOW).map_err(illegal)?;
                if self.bug == Some(Bug::Twice) {
                    completed = transaction.complete(again, NOW).map_err(illegal)?;
                }
                if self.bug == Some(Bug::StoredProducer) {
                    completed.answer = completed.answer.map(|_| transaction.producer());
                }
                if begun {
                    world.outcome = None;
                }
                let before = world.log.first().cloned();
                world.log = vec![Some(record)];
                if self.bug == Some(Bug::LostRecord) {
                    world.log = before.into_iter().collect();
                }
                world.completion = None;
                if let Some(completion) = completed.completion {
                    world.send_markers(completion)?;
                }
                world.answer(asked, completed.answer, true)?;
            }
        }
        Ok(world)
    }

    /// The append fails with this error, and the record is in the log or not.
    fn fail(&self, world: &World, code: i16, is_in_log: bool) -> Result<World, Broken> {
        let mut world = world.clone();
        let transaction = world.transaction.as_mut().expect("a transaction");
        let record = match world.flight.take().expect("a record in flight") {
            Flight::Tombstone(expiry) => {
                if transaction.end_expiry(expiry, false) {
                    return Err(Broken::Transition);
                }
                None
            }
            Flight::Transit(transit, _) => {
                if self.bug != Some(Bug::ForgottenFailure) {
                    transaction.fail(&transit, AppendFailure { name: "AS_GIVEN", code });
                }
                Some(self.logged(transit.target()))
            }
        };
        if transaction.pending_state().is_none() {
            world.completion = None;
        }
        if is_in_log && world.log.last() != Some(&record) {
            world.log.push(record);
        }
        Ok(world)
    }

    /// Another coordinator takes over, with so many records that were not acknowledged.
    fn restart(&self, world: &World, survivors: usize) -> Result<World, Broken> {
        let mut world = world.clone();
        for pair in world.log[..=survivors].windows(2) {
            let state = |record: &Option<Transaction>| record.as_ref().map(Transaction::state);
            if let (Some(from), Some(to)) = (state(&pair[0]), state(&pair[1]))
                && !begins(from, to)
            {
                continue;
            }
            world.outcome = None;
        }
        world.transaction = world.log[survivors].clone();
        world.log = vec![world.transaction.clone()];
        (world.completion, world.flight) = (None, None);
        world.complete_decided()?;
        Ok(world)
    }

    /// Clients of version 2 are there before a cluster is, and after it went back to 1; its records cannot tell them at 0.
    fn clients(&self) -> &'static [TransactionVersion] {
        match self.server {
            TransactionVersion::V0 => &[TransactionVersion::V0],
            _ => &[TransactionVersion::V0, TransactionVersion::V2],
        }
    }

    /// All that can happen.
    fn events(&self, world: &World) -> Vec<Event> {
        let mut events = vec![Event::Ask(Asked::Init(None), self.server, 0)];
        for producer in world.producers() {
            for &client in self.clients() {
                events.push(Event::Ask(Asked::End(producer, true), client, 0));
                events.push(Event::Ask(Asked::End(producer, false), client, 0));
                events.extend([0, 1].map(|partition| Event::Ask(Asked::Add(producer), client, partition)));
            }
            events.push(Event::Ask(Asked::Init(Some(producer)), self.server, 0));
        }
        if world.transaction.as_ref().is_some_and(|transaction| transaction.is_timed_out(i64::MAX)) {
            events.push(Event::Ask(Asked::Nothing, self.server, 0));
        }
        if world.flight.is_some() {
            events.push(Event::Acknowledged);
            events.extend(
                [(19, false), (7, true), (10, false)].map(|(code, logged)| Event::Failed(code, logged)),
            );
        } else if world.transaction.as_ref().is_some_and(|t| t.state().is_pending_completion()) {
            events.extend([Event::OneMarker, Event::AllMarkers]);
        } else {
            events.push(Event::Idle);
        }
        events.extend((0..world.log.len()).map(Event::Restart));
        events
    }

    /// What comes of an event, if anything can.
    fn next(&self, world: &World, event: Event) -> Result<Option<World>, Broken> {
        Ok(Some(match event {
            Event::Ask(asked, client, partition) => {
                return self.ask(world, asked, client, partition);
            }
            Event::Acknowledged => self.acknowledge(world)?,
            Event::Failed(code, is_in_log) => self.fail(world, code, is_in_log)?,
            Event::OneMarker => self.markers(world, Some(&self.partitions[0]))?,
            Event::AllMarkers => self.markers(world, None)?,
            Event::Restart(survivors) => self.restart(world, survivors)?,
            Event::Idle => {
                let mut world = world.clone();
                let expiry = world.transaction.as_mut().and_then(|t| t.expire(&self.config, i64::MAX));
                let Some(expiry) = expiry else { return Ok(None) };
                world.flight = Some(Flight::Tombstone(expiry));
                world
            }
        }))
    }

    /// Markers are written, and then the last record may be due.
    fn markers(&self, world: &World, done: Option<&PartitionSet>) -> Result<World, Broken> {
        let mut world = world.clone();
        if world.completion.is_none() {
            world.complete_decided()?;
        }
        let transaction = world.transaction.as_mut().expect("a transaction");
        let done = done.unwrap_or(transaction.partitions()).clone();
        transaction.remove_partitions(&done).map_err(|_| Broken::Transition)?;
        match world.completion.as_ref().expect("a completion").transit(transaction) {
            Some(transit) => self.send(world, transit, Asked::Nothing),
            None => Ok(world),
        }
    }

    /// Visits all worlds that can be reached, up to the first in which something is broken.
    fn walk(&self) -> Result<Counts, Broken> {
        let absent = World {
            transaction: None,
            completion: None,
            flight: None,
            log: vec![None],
            next_producer_id: 10,
            outcome: None,
            newest: (ProducerIdAndEpoch::NONE, true),
        };
        let given = json!({ "state": "Empty", "pid": 10, "epoch": EPOCHS_HIGH_MIN, "update": NOW });
        let old = load(&record(&given));
        let newest = (old.producer(), true);
        let log = vec![Some(old.clone())];
        let old = World { transaction: Some(old), log, next_producer_id: 11, newest, ..absent.clone() };

        // The search is breadth-first, so a short run covers the shortest histories.
        let worlds_max = if self.bug.is_some() { usize::MAX } else { scaled(QUICK_WORLDS, usize::MAX) };
        let mut counts = Counts::default();
        let mut seen: HashSet<Rc<World>> = HashSet::new();
        // With the event that led to each, and the one before it.
        let mut worlds = vec![(Rc::new(absent), None), (Rc::new(old), None)];
        while let Some((world, _)) = worlds.get(counts.worlds).filter(|_| counts.worlds <= worlds_max) {
            let world = Rc::clone(world);
            for event in self.events(&world) {
                let next = self.next(&world, event).and_then(|next| match next {
                    Some(next) => next.check_pending().map(|()| Some(next)),
                    None => Ok(None),
                });
                let next = next.inspect_err(|broken| {
                    println!("{broken:?} by {event:?}, after, last first:");
                    let mut at = Some(counts.worlds);
                    while let Some((world, Some((event, before)))) = at.map(|at| &worlds[at]) {
                        println!("  {event:?}: {:?}", world.transaction);
                        at = Some(*before);
                    }
                })?;
                counts.events += usize::from(next.is_some());
                if let Some(next) = next.filter(World::is_small).map(Rc::new)
                    && seen.insert(Rc::clone(&next))
                {
                    worlds.push((next, Some((event, counts.worlds))));
                }
            }
            counts.worlds += 1;
        }
        Ok(counts)
    }
}

/// Whether a record begins another transaction than the one before it.
fn begins(from: TransactionState, to: TransactionState) -> bool {
    use TransactionState::{Empty, Ongoing, PrepareAbort};
    matches!(to, Empty | Ongoing | PrepareAbort) && from != Ongoing
}

impl World {
    /// Producers that clients may take themselves for.
    fn producers(&self) -> HashSet<ProducerIdAndEpoch> {
        let (newest, _) = self.newest;
        let stored = self.transaction.as_ref().map_or(newest, Transaction::producer);
        let near = [newest, stored].into_iter().flat_map(|producer| {
            let epochs =
                producer.producer_epoch.saturating_sub(2)..=producer.producer_epoch.saturating_add(1);
            epochs.map(move |producer_epoch| ProducerIdAndEpoch { producer_epoch, ..producer })
        });
        let before = ProducerId(newest.producer_id.0 - 1);
        let last = ProducerIdAndEpoch { producer_id: before, producer_epoch: 32766 };
        near.chain([last])
            .filter(|producer| producer.producer_epoch >= 0 && producer.producer_id.0 >= 0)
            .collect()
    }

    /// Begins to complete what was decided before.
    fn complete_decided(&mut self) -> Result<(), Broken> {
        let Some(transaction) = self.transaction.as_mut().filter(|t| t.state().is_pending_completion())
        else {
            return Ok(());
        };
        let completion = transaction.begin_completion(NOW).map_err(|_| Broken::Transition)?;
        self.send_markers(completion)
    }

    fn send_markers(&mut self, completion: Completion) -> Result<(), Broken> {
        let committed = completion.marker(0).end.committed;
        self.completion = Some(completion);
        self.tell_outcome(committed)
    }

    fn tell_outcome(&mut self, committed: bool) -> Result<(), Broken> {
        match self.outcome.replace(committed) {
            Some(other) if other != committed => Err(Broken::Outcome),
            _ => Ok(()),
        }
    }

    /// A client hears what came of its request, which had a record or not.
    fn answer(
        &mut self,
        asked: Asked,
        answer: Result<ProducerIdAndEpoch, CoordinatorError>,
        has_record: bool,
    ) -> Result<(), Broken> {
        let Ok(answer) = answer else { return Ok(()) };
        let (newest, is_new) = self.newest;
        let is_repeated = !has_record;
        match asked {
            Asked::Add(producer) if age(producer) < age(newest) => return Err(Broken::Fenced),
            Asked::End(producer, _) if !is_repeated && age(producer) < age(newest) => {
                return Err(Broken::Fenced);
            }
            // Somebody else has the producer id since: only that client may go on.
            Asked::Init(Some(expected))
                if is_new && age(expected) < age(newest) && answer.producer_id == newest.producer_id =>
            {
                return Err(Broken::Fenced);
            }
            Asked::End(_, committed) => self.tell_outcome(committed)?,
            _ => {}
        }
        if answer == ProducerIdAndEpoch::NONE {
            return Ok(());
        }
        if answer.producer_epoch == i16::MAX {
            return Err(Broken::LastEpoch);
        }
        let is_new = asked == Asked::Init(None);
        if age(answer) < age(newest) || (is_new && age(answer) == age(newest)) {
            return Err(Broken::EpochWentBack);
        }
        if answer != newest {
            self.newest = (answer, is_new);
        }
        Ok(())
    }

    fn check_pending(&self) -> Result<(), Broken> {
        let pending = self.transaction.as_ref().and_then(Transaction::pending_state);
        let is_under_way = self.flight.is_some() || self.completion.is_some();
        if pending.is_some() == is_under_way { Ok(()) } else { Err(Broken::Pending) }
    }

    /// Whether the walk goes on from here.
    fn is_small(&self) -> bool {
        let epoch = self.transaction.as_ref().map_or(0, |transaction| transaction.producer().producer_epoch);
        (epoch <= EPOCHS_LOW_MAX || epoch >= EPOCHS_HIGH_MIN) && self.log.len() <= 2
    }
}

fn walk(server: TransactionVersion, bug: Option<Bug>) -> Result<Counts, Broken> {
    let config = CoordinatorConfig::default();
    let partitions = [0, 1].map(|id| [("t", id)].into_iter().collect());
    Walk { server, bug, config, partitions }.walk()
}

/// Walks without a mistake.
#[track_caller]
fn check(server: TransactionVersion, worlds_min: usize) {
    let counts = walk(server, None).expect("a coordinator that keeps its word");
    println!("{server:?}: {counts:?}");
    assert!(counts.worlds > scaled(QUICK_WORLDS, worlds_min), "{counts:?}");
}

#[test]
fn what_is_told_at_level_0_holds_together() {
    check(TransactionVersion::V0, 50_000);
}

#[test]
fn what_is_told_at_level_1_holds_together() {
    check(TransactionVersion::V1, 200_000);
}

#[test]
fn what_is_told_at_level_2_holds_together() {
    check(TransactionVersion::V2, 200_000);
}

#[test]
fn every_rule_finds_a_mistake() {
    for (bug, broken) in [
        (Bug::EarlyMarkers, Broken::Outcome),
        (Bug::LostRecord, Broken::EpochWentBack),
        (Bug::StoredProducer, Broken::LastEpoch),
        (Bug::ForgottenFailure, Broken::Pending),
        (Bug::AnyProducer, Broken::Fenced),
        (Bug::Twice, Broken::Transition),
    ] {
        assert_eq!(walk(TransactionVersion::V2, Some(bug)).err(), Some(broken), "{bug:?}");
    }
}
