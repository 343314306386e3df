//! Exhaustive search of the states of one transactional id. Events are client requests, failovers, expiry, and appends
//! that succeed, fail, or fail but reach the log. Responses and markers must satisfy the invariants in `Violation`.
//!
//! A [`State`] has the engine's state machine, its log, and what clients have seen. [`Search`] plays the coordinator
//! around the state machine: [`Search::events`] lists what can happen in a state, and [`Search::next`] applies one event to
//! a copy. Branches on a [`Bug`] run only in the last test, which proves that each invariant can fail.
//!
//! The search covers epochs near 0 and 32766 and a few producer ids. The clock is fixed so that states repeat.

use std::collections::HashSet;
use std::rc::Rc;

use redrive::coordinator::{
    AppendFailure, Completion, CoordinatorConfig, CoordinatorError, Expiry, IllegalTransition,
    InitProducerId, InitProducerIdRequest, PartitionSet, ProducerIdAndEpoch, Step, TransactionStateMachine,
    TransactionVersion, TransitMetadata,
};
use redrive::internals::is_valid_transition;
use redrive::transaction_log::TransactionState;
use redrive::types::ProducerId;
use redrive_tests::scale::scaled;
use serde_json::json;

use crate::harness::error_codes::{MESSAGE_TOO_LARGE, NOT_ENOUGH_REPLICAS, REQUEST_TIMED_OUT};
use crate::harness::{ABORT, COMMIT, TRANSACTION_TIMEOUT_MS};
use crate::state_machine_cases::{load, record};

const NOW: i64 = 1000;

/// Producer ids are allocated from 10 up to this one, exclusive.
const PRODUCER_IDS_END: i64 = 13;

/// Epochs between these two are not explored.
const EPOCHS_LOW_MAX: i16 = 2;
const EPOCHS_HIGH_MIN: i16 = 32765;
/// States that a short run explores.
const QUICK_STATES: usize = 20_000;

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
    AcknowledgedTwice,
}

/// A violated invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Violation {
    /// A transaction was committed and aborted.
    Outcome,
    /// A response has an older epoch than an earlier one, or two new instances share an epoch.
    EpochWentBack,
    /// A fenced producer's request succeeded.
    Fenced,
    /// A client got the epoch that is reserved for fencing.
    LastEpoch,
    /// A pending state and work in flight do not coincide.
    Pending,
    /// An illegal transition was attempted.
    Transition,
}

#[derive(Clone, PartialEq, Eq, Hash)]
enum InFlight {
    Transit(TransitMetadata, Request),
    Tombstone(Expiry),
}

/// A client request, or a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Request {
    /// InitProducerId with the client's current producer, or with `None` from a new instance.
    Init(Option<ProducerIdAndEpoch>),
    Add(ProducerIdAndEpoch),
    End {
        producer: ProducerIdAndEpoch,
        committed: bool,
    },
    Timeout,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    transaction: Option<TransactionStateMachine>,
    completion: Option<Completion>,
    in_flight: Option<InFlight>,
    /// The newest acknowledged record, then the unacknowledged records that may survive a failover.
    /// `None` is a tombstone, or the absence of any record.
    log: Vec<Option<TransactionStateMachine>>,
    next_producer_id: i64,
    /// The outcome of the last transaction as seen by clients and partitions: whether it committed.
    outcome: Option<bool>,
    /// The newest producer that a client has.
    newest: ProducerIdAndEpoch,
    /// Whether that client got it as a new instance, which fences all older ones.
    is_new_instance: bool,
}

/// Whether a request appended a record before it got its response.
#[derive(Clone, Copy, PartialEq)]
enum Answered {
    AfterRecord,
    WithoutRecord,
}

/// Newer producers are larger: producer ids are allocated in order.
fn recency(producer: ProducerIdAndEpoch) -> (i64, i16) {
    (producer.producer_id.0, producer.producer_epoch)
}

struct Search {
    feature_level: TransactionVersion,
    bug: Option<Bug>,
    config: CoordinatorConfig,
    partitions: [PartitionSet; 2],
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Request {
        request: Request,
        /// The client's version, for `Add` and `End`.
        client: TransactionVersion,
        /// An index into [`Search::partitions`], for `Add`.
        partition: usize,
    },
    Acknowledged,
    /// The append fails with this error code, although its record may have reached the log.
    Failed {
        code: i16,
        is_in_log: bool,
    },
    OneMarker,
    AllMarkers,
    Expire,
    /// A failover that this many unacknowledged records survive.
    Failover(usize),
}

#[derive(Default, Debug)]
struct Counts {
    states: usize,
    events: usize,
}

impl Search {
    fn init_request(&self, expected: Option<ProducerIdAndEpoch>) -> InitProducerId {
        let producer = expected.unwrap_or(ProducerIdAndEpoch::NONE);
        let request =
            InitProducerIdRequest { producer, ..InitProducerIdRequest::new(TRANSACTION_TIMEOUT_MS) };
        InitProducerId::new(b"x", &request, &self.config).expect("a valid request")
    }

    /// The record as a later coordinator reads it.
    fn logged(&self, transaction: &TransactionStateMachine) -> TransactionStateMachine {
        TransactionStateMachine::from(&transaction.to_metadata(self.feature_level.value_version()))
    }

    /// Applies a request. Returns `None` if it is rejected or no producer id is left.
    fn apply(
        &self,
        state: &State,
        request: Request,
        client: TransactionVersion,
        partition: usize,
    ) -> Result<Option<State>, Violation> {
        let mut allocated = state.next_producer_id;
        let mut allocate = || {
            allocated += 1;
            (allocated <= PRODUCER_IDS_END).then_some(ProducerId(allocated - 1))
        };
        let mut transaction = match (&state.transaction, request) {
            (Some(transaction), _) => transaction.clone(),
            (None, Request::Init(expected)) => match allocate() {
                Some(fresh) => TransactionStateMachine::new(fresh, &self.init_request(expected), NOW),
                None => return Ok(None),
            },
            (None, _) => return Ok(None),
        };

        let mut operation = |fresh| match request {
            Request::Init(expected) => {
                transaction.init_producer_id(&self.init_request(expected), self.feature_level, fresh, NOW)
            }
            Request::Add(_) if self.bug == Some(Bug::AnyProducer) => {
                transaction.add_partitions(transaction.producer(), &self.partitions[partition], client, NOW)
            }
            Request::Add(producer) => {
                transaction.add_partitions(producer, &self.partitions[partition], client, NOW)
            }
            Request::End { producer, committed } => transaction.end(producer, committed, client, fresh, NOW),
            Request::Timeout => transaction.abort(self.feature_level, fresh, NOW),
        };

        // An operation that needs a new producer id asks for it, and is repeated with it.
        let mut step = operation(None);
        if step == Ok(Step::AllocateProducerId) {
            let Some(fresh) = allocate() else { return Ok(None) };
            step = operation(Some(fresh));
        }

        match step {
            Ok(Step::Append(transit)) => {
                let transaction = Some(transaction);
                let state = State { transaction, next_producer_id: allocated, ..state.clone() };
                self.start_append(state, transit, request).map(Some)
            }

            // Only a record may change the state.
            _ if state.transaction.as_ref() != Some(&transaction) => Err(Violation::Transition),
            Ok(Step::Answer(answer)) => {
                let mut state = state.clone();
                state.check_answer(request, Ok(answer), Answered::WithoutRecord).map(|()| Some(state))
            }
            Ok(Step::AllocateProducerId) => Err(Violation::Transition),
            // Kafka gives this error to a fenced client when the epoch is exhausted.
            Err(CoordinatorError::IllegalTransition(IllegalTransition::EpochExhausted)) => Ok(None),
            Err(CoordinatorError::IllegalTransition(_)) => Err(Violation::Transition),
            Err(_) => Ok(None),
        }
    }

    /// Starts the append of a transition's record.
    fn start_append(
        &self,
        mut state: State,
        transit: TransitMetadata,
        request: Request,
    ) -> Result<State, Violation> {
        let target = transit.target();
        let from = state.transaction.as_ref().map(TransactionStateMachine::state);
        if !from.is_some_and(|from| is_valid_transition(from, target.state())) {
            return Err(Violation::Transition);
        }
        if self.bug == Some(Bug::EarlyMarkers) && target.state().is_pending_completion() {
            state.outcome = Some(target.state() == TransactionState::PrepareCommit);
        }
        state.in_flight = Some(InFlight::Transit(transit, request));
        Ok(state)
    }

    /// The record in flight is acknowledged.
    fn acknowledge(&self, state: &State) -> Result<State, Violation> {
        let mut state = state.clone();
        let transaction = state.transaction.as_mut().expect("a transaction");
        match state.in_flight.take().expect("a record in flight") {
            InFlight::Tombstone(expiry) => {
                let is_acknowledged = true;
                let is_removed = transaction.end_expiry(expiry, is_acknowledged);
                if !is_removed {
                    return Err(Violation::Transition);
                }
                state.transaction = None;
                state.log = vec![None];
                state.outcome = None;
            }
            InFlight::Transit(transit, request) => {
                let record = self.logged(transit.target());
                let is_new_transaction = starts_transaction(transaction.state(), record.state());
                let again = transit.clone();
                let illegal = |_| Violation::Transition;
                let mut completed = transaction.complete(transit, NOW).map_err(illegal)?;
                if self.bug == Some(Bug::AcknowledgedTwice) {
                    completed = transaction.complete(again, NOW).map_err(illegal)?;
                }
                if self.bug == Some(Bug::StoredProducer) {
                    completed.answer = completed.answer.map(|_| transaction.producer());
                }

                if is_new_transaction {
                    state.outcome = None;
                }
                if self.bug == Some(Bug::LostRecord) {
                    // The previous acknowledged record stays the newest.
                    state.log.truncate(1);
                } else {
                    state.log = vec![Some(record)];
                }

                state.completion = None;
                if let Some(completion) = completed.completion {
                    state.send_markers(completion)?;
                }
                state.check_answer(request, completed.answer, Answered::AfterRecord)?;
            }
        }
        Ok(state)
    }

    /// Fails the append in flight.
    fn fail(&self, state: &State, code: i16, is_in_log: bool) -> Result<State, Violation> {
        let mut state = state.clone();
        let transaction = state.transaction.as_mut().expect("a transaction");
        let record = match state.in_flight.take().expect("a record in flight") {
            InFlight::Tombstone(expiry) => {
                let is_acknowledged = false;
                let is_removed = transaction.end_expiry(expiry, is_acknowledged);
                if is_removed {
                    return Err(Violation::Transition);
                }
                None
            }
            InFlight::Transit(transit, _) => {
                if self.bug != Some(Bug::ForgottenFailure) {
                    transaction.fail(&transit, AppendFailure { name: "AS_GIVEN", code });
                }
                Some(self.logged(transit.target()))
            }
        };

        if transaction.pending_state().is_none() {
            state.completion = None;
        }
        if is_in_log && state.log.last() != Some(&record) {
            state.log.push(record);
        }
        Ok(state)
    }

    /// Fails over, keeping `survivors` unacknowledged records.
    fn fail_over(&self, state: &State, survivors: usize) -> Result<State, Violation> {
        let mut state = state.clone();

        // The outcome is forgotten if a surviving record starts another transaction or removes the id.
        for pair in state.log[..=survivors].windows(2) {
            let is_same_transaction = match pair {
                [Some(earlier), Some(later)] => !starts_transaction(earlier.state(), later.state()),
                _ => false,
            };
            if !is_same_transaction {
                state.outcome = None;
            }
        }

        state.transaction = state.log[survivors].clone();
        state.log = vec![state.transaction.clone()];
        state.completion = None;
        state.in_flight = None;
        state.complete_decided()?;
        Ok(state)
    }

    /// Version 2 clients can meet a cluster at level 1, before an upgrade or after a downgrade. Level 0 cannot record them.
    fn clients(&self) -> &'static [TransactionVersion] {
        match self.feature_level {
            TransactionVersion::V0 => &[TransactionVersion::V0],
            _ => &[TransactionVersion::V0, TransactionVersion::V2],
        }
    }

    /// Returns every request that can arrive in a state.
    fn requests(&self, state: &State) -> Vec<Event> {
        let unversioned = |request| Event::Request { request, client: self.feature_level, partition: 0 };

        let mut events = vec![unversioned(Request::Init(None))];
        for producer in state.producers() {
            for &client in self.clients() {
                for committed in [COMMIT, ABORT] {
                    let request = Request::End { producer, committed };
                    events.push(Event::Request { request, client, partition: 0 });
                }
                for partition in 0..self.partitions.len() {
                    events.push(Event::Request { request: Request::Add(producer), client, partition });
                }
            }
            events.push(unversioned(Request::Init(Some(producer))));
        }

        if state.transaction.as_ref().is_some_and(|transaction| transaction.is_timed_out(i64::MAX)) {
            events.push(unversioned(Request::Timeout));
        }
        events
    }

    /// Returns every event that is possible in a state.
    fn events(&self, state: &State) -> Vec<Event> {
        let mut events = self.requests(state);
        if state.in_flight.is_some() {
            events.push(Event::Acknowledged);
            events.push(Event::Failed { code: NOT_ENOUGH_REPLICAS, is_in_log: false });
            events.push(Event::Failed { code: REQUEST_TIMED_OUT, is_in_log: true });
            events.push(Event::Failed { code: MESSAGE_TOO_LARGE, is_in_log: false });
        } else if state.transaction.as_ref().is_some_and(|t| t.state().is_pending_completion()) {
            events.extend([Event::OneMarker, Event::AllMarkers]);
        } else {
            events.push(Event::Expire);
        }
        events.extend((0..state.log.len()).map(Event::Failover));
        events
    }

    /// Returns the state after an event, if the event applies.
    fn next(&self, state: &State, event: Event) -> Result<Option<State>, Violation> {
        Ok(Some(match event {
            Event::Request { request, client, partition } => {
                return self.apply(state, request, client, partition);
            }
            Event::Acknowledged => self.acknowledge(state)?,
            Event::Failed { code, is_in_log } => self.fail(state, code, is_in_log)?,
            Event::OneMarker => self.write_markers(state, Some(&self.partitions[0]))?,
            Event::AllMarkers => self.write_markers(state, None)?,
            Event::Failover(survivors) => self.fail_over(state, survivors)?,
            Event::Expire => {
                let mut state = state.clone();
                let expiry = state.transaction.as_mut().and_then(|t| t.expire(&self.config, i64::MAX));
                let Some(expiry) = expiry else { return Ok(None) };
                state.in_flight = Some(InFlight::Tombstone(expiry));
                state
            }
        }))
    }

    /// Writes the markers of `done`, or else of all partitions, and appends the completion record after the last one.
    fn write_markers(&self, state: &State, done: Option<&PartitionSet>) -> Result<State, Violation> {
        let mut state = state.clone();
        if state.completion.is_none() {
            state.complete_decided()?;
        }
        let transaction = state.transaction.as_mut().expect("a transaction");
        let done = done.unwrap_or(transaction.partitions()).clone();
        transaction.remove_partitions(&done).map_err(|_| Violation::Transition)?;
        match state.completion.as_ref().expect("a completion").transit(transaction) {
            // No client waits for a completion record, as with a timeout.
            Some(transit) => self.start_append(state, transit, Request::Timeout),
            None => Ok(state),
        }
    }

    /// An unknown id, and one whose epoch is nearly exhausted.
    fn initial_states() -> [State; 2] {
        let absent = State {
            transaction: None,
            completion: None,
            in_flight: None,
            log: vec![None],
            next_producer_id: 10,
            outcome: None,
            newest: ProducerIdAndEpoch::NONE,
            is_new_instance: true,
        };
        let given = json!({ "state": "Empty", "pid": 10, "epoch": EPOCHS_HIGH_MIN, "update": NOW });
        let old = load(&record(&given));
        let newest = old.producer();
        let log = vec![Some(old.clone())];
        let old = State { transaction: Some(old), log, next_producer_id: 11, newest, ..absent.clone() };
        [absent, old]
    }

    /// Visits every reachable state, stopping at the first violation.
    fn search(&self) -> Result<Counts, Violation> {
        // The search is breadth-first, so a short run covers the shortest histories.
        let states_max = if self.bug.is_some() { usize::MAX } else { scaled(QUICK_STATES, usize::MAX) };
        let mut counts = Counts::default();
        let mut seen: HashSet<Rc<State>> = HashSet::new();
        let mut states =
            Vec::from(Self::initial_states().map(|state| Reached { state: Rc::new(state), origin: None }));

        // `states` is also the queue: the first `counts.states` entries have been visited.
        while counts.states < states.len() && counts.states <= states_max {
            let state = Rc::clone(&states[counts.states].state);
            for event in self.events(&state) {
                let next = self.next(&state, event).and_then(|next| match next {
                    Some(next) => next.check_pending().map(|()| Some(next)),
                    None => Ok(None),
                });
                let next = next.inspect_err(|violation| {
                    println!("{violation:?} by {event:?}, after, last first:");
                    print_history(&states, counts.states);
                })?;

                counts.events += usize::from(next.is_some());
                if let Some(next) = next.filter(State::is_within_bounds).map(Rc::new)
                    && seen.insert(Rc::clone(&next))
                {
                    states.push(Reached { state: next, origin: Some((event, counts.states)) });
                }
            }
            counts.states += 1;
        }
        Ok(counts)
    }
}

/// A state in the queue of the search.
struct Reached {
    state: Rc<State>,
    /// The event that produced the state, and the index of its predecessor.
    origin: Option<(Event, usize)>,
}

/// Prints the events that led to the state at this index, last first.
fn print_history(states: &[Reached], mut index: usize) {
    while let Reached { state, origin: Some((event, predecessor)) } = &states[index] {
        println!("  {event:?}: {:?}", state.transaction);
        index = *predecessor;
    }
}

/// Returns whether a transition starts a new transaction.
fn starts_transaction(from: TransactionState, to: TransactionState) -> bool {
    use TransactionState::{Empty, Ongoing, PrepareAbort, PrepareCommit};
    matches!(to, Empty | Ongoing | PrepareCommit | PrepareAbort) && from != Ongoing
}

impl State {
    /// Returns the producers that clients may send: the epochs around the newest and the stored one, and the last usable epoch
    /// of the previous producer id.
    fn producers(&self) -> Vec<ProducerIdAndEpoch> {
        let newest = self.newest;
        let stored = self.transaction.as_ref().map_or(newest, TransactionStateMachine::producer);
        let near = [newest, stored].into_iter().flat_map(|producer| {
            let epochs =
                producer.producer_epoch.saturating_sub(2)..=producer.producer_epoch.saturating_add(1);
            epochs.map(move |producer_epoch| ProducerIdAndEpoch { producer_epoch, ..producer })
        });
        let before = ProducerId(newest.producer_id.0 - 1);
        let last = ProducerIdAndEpoch { producer_id: before, producer_epoch: 32766 };
        let mut producers = Vec::from_iter(near.chain([last]));
        producers.retain(|producer| producer.producer_epoch >= 0 && producer.producer_id.0 >= 0);

        // With a fixed order, a search that stops early visits the same states in every run.
        producers.sort_by_key(|producer| (producer.producer_id, producer.producer_epoch));
        producers.dedup();
        producers
    }

    /// Starts the completion of a prepared transaction.
    fn complete_decided(&mut self) -> Result<(), Violation> {
        let Some(transaction) = self.transaction.as_mut().filter(|t| t.state().is_pending_completion())
        else {
            return Ok(());
        };
        let completion = transaction.begin_completion(NOW).map_err(|_| Violation::Transition)?;
        self.send_markers(completion)
    }

    fn send_markers(&mut self, completion: Completion) -> Result<(), Violation> {
        let committed = completion.marker(0).end.committed;
        self.completion = Some(completion);
        self.observe_outcome(committed)
    }

    fn observe_outcome(&mut self, committed: bool) -> Result<(), Violation> {
        match self.outcome.replace(committed) {
            Some(other) if other != committed => Err(Violation::Outcome),
            _ => Ok(()),
        }
    }

    /// Checks a response. If it has a newer producer, remembers that one.
    fn check_answer(
        &mut self,
        request: Request,
        answer: Result<ProducerIdAndEpoch, CoordinatorError>,
        answered: Answered,
    ) -> Result<(), Violation> {
        let Ok(answer) = answer else { return Ok(()) };
        let newest = self.newest;
        let is_outdated = |producer| recency(producer) < recency(newest);

        match request {
            Request::Add(producer) if is_outdated(producer) => return Err(Violation::Fenced),

            // A retry of EndTxn may have the previous epoch, but then it appends nothing.
            Request::End { producer, .. } if answered == Answered::AfterRecord && is_outdated(producer) => {
                return Err(Violation::Fenced);
            }

            // A new instance owns the producer id, so older ones must be fenced.
            Request::Init(Some(expected))
                if self.is_new_instance
                    && is_outdated(expected)
                    && answer.producer_id == newest.producer_id =>
            {
                return Err(Violation::Fenced);
            }
            Request::End { committed, .. } => self.observe_outcome(committed)?,
            _ => {}
        }

        if answer == ProducerIdAndEpoch::NONE {
            return Ok(());
        }
        if answer.producer_epoch == i16::MAX {
            return Err(Violation::LastEpoch);
        }
        let is_new = request == Request::Init(None);
        if is_outdated(answer) || (is_new && recency(answer) == recency(newest)) {
            return Err(Violation::EpochWentBack);
        }
        if answer != newest {
            self.newest = answer;
            self.is_new_instance = is_new;
        }
        Ok(())
    }

    fn check_pending(&self) -> Result<(), Violation> {
        let pending = self.transaction.as_ref().and_then(TransactionStateMachine::pending_state);
        let is_in_flight = self.in_flight.is_some() || self.completion.is_some();
        if pending.is_some() == is_in_flight { Ok(()) } else { Err(Violation::Pending) }
    }

    /// Returns whether the state is within the search bounds.
    fn is_within_bounds(&self) -> bool {
        let epoch = self.transaction.as_ref().map_or(0, |transaction| transaction.producer().producer_epoch);
        (epoch <= EPOCHS_LOW_MAX || epoch >= EPOCHS_HIGH_MIN) && self.log.len() <= 2
    }
}

fn search(feature_level: TransactionVersion, bug: Option<Bug>) -> Result<Counts, Violation> {
    let config = CoordinatorConfig::default();
    let partitions = [0, 1].map(|id| [("t", id)].into_iter().collect());
    Search { feature_level, bug, config, partitions }.search()
}

/// Searches without an injected bug.
#[track_caller]
fn check(feature_level: TransactionVersion, states_min: usize) {
    let counts = search(feature_level, None).expect("no violation");
    println!("{feature_level:?}: {counts:?}");
    assert!(counts.states > scaled(QUICK_STATES, states_min), "{counts:?}");
}

#[test]
fn invariants_hold_at_feature_level_0() {
    check(TransactionVersion::V0, 50_000);
}

#[test]
fn invariants_hold_at_feature_level_1() {
    check(TransactionVersion::V1, 200_000);
}

#[test]
fn invariants_hold_at_feature_level_2() {
    check(TransactionVersion::V2, 200_000);
}

#[test]
fn each_invariant_catches_an_injected_bug() {
    for (bug, violation) in [
        (Bug::EarlyMarkers, Violation::Outcome),
        (Bug::LostRecord, Violation::EpochWentBack),
        (Bug::StoredProducer, Violation::LastEpoch),
        (Bug::ForgottenFailure, Violation::Pending),
        (Bug::AnyProducer, Violation::Fenced),
        (Bug::AcknowledgedTwice, Violation::Transition),
    ] {
        assert_eq!(search(TransactionVersion::V2, Some(bug)).err(), Some(violation), "{bug:?}");
    }
}
