//! What befalls the brokers.

use std::fmt::Write as _;
use std::path::Path;
use std::str::FromStr;
use std::thread;
use std::time::{Duration, Instant};

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::types::Offset;

use crate::client::{Baton, Client, Outcome, Phase, mix};
use crate::cluster::BROKERS;
use crate::controller::{Controller, until};
use crate::judge::judge;
use crate::steps::Step;
use crate::wire::{Fault, Message};

const CLIENTS: usize = 4;
/// Transactions that each client has, at least, before something happens, and after it.
const TRANSACTIONS: usize = 5;
/// Brokers that are killed one after the other.
const KILLS: u8 = 6;

/// What is told.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scenario {
    KilledAt(Step),
    Paused,
    TooFewReplicas,
    Unclean,
    OneAfterTheOther,
}

impl FromStr for Scenario {
    type Err = Fault;

    fn from_str(name: &str) -> Result<Self, Fault> {
        const OTHERS: [(&str, Scenario); 4] = [
            ("paused", Scenario::Paused),
            ("too-few-replicas", Scenario::TooFewReplicas),
            ("unclean", Scenario::Unclean),
            ("one-after-the-other", Scenario::OneAfterTheOther),
        ];
        let steps = Step::ALL.map(|(name, step)| (name, Self::KilledAt(step)));
        let all = [&steps[..], &OTHERS].concat();
        let scenario = all.iter().find(|(known, _)| *known == name).map(|(_, scenario)| *scenario);
        scenario.ok_or_else(|| {
            let names: Vec<_> = all.iter().map(|(name, _)| *name).collect();
            format!("no scenario is called {name}; there are {}", names.join(", ")).into()
        })
    }
}

/// The brokers and their clients, while the story goes on.
struct Story<'s> {
    controller: Controller,
    clients: &'s [Client<'s>],
    baton: &'s Baton,
    begin: Instant,
}

pub(crate) fn run(scenario: Scenario, seed: u64, folder: &Path) -> Result<(), Fault> {
    let controller = Controller::start(folder)?;
    let (baton, begin) = (Baton::default(), Instant::now());
    let client = |number| {
        let (id, baton) = (format!("billing-{number}"), &baton);
        Client { id, folder, begin, baton, seed, seen: Default::default() }
    };
    let clients: Vec<Client<'_>> = (0..CLIENTS).map(client).collect();
    let mut story = Story { controller, clients: &clients, baton: &baton, begin };
    thread::scope(|scope| {
        clients.iter().for_each(|client| drop(scope.spawn(|| client.run())));
        let result = story.tell(scenario, seed);
        if result.is_err() {
            baton.set(Phase::GiveUp);
        }
        result
    })
    .inspect_err(|_| print_troubles(&clients))?;
    story.controller.stop()?;
    print_troubles(&clients);
    std::fs::write(folder.join("outcomes"), outcomes(&clients))?;
    let lost = judge(folder, &clients)?;
    match (lost.len(), scenario) {
        (0, Scenario::Unclean) => Err("nothing was lost, so this shows nothing".into()),
        (0, _) => Ok(()),
        (count, Scenario::Unclean) => {
            println!(
                "{count} acknowledged transactions are lost, each in all partitions: {}",
                lost.join(", ")
            );
            Ok(())
        }
        _ => Err(format!("acknowledged transactions are lost: {}", lost.join(", ")).into()),
    }
}

impl Story<'_> {
    fn tell(&mut self, scenario: Scenario, seed: u64) -> Result<(), Fault> {
        self.transactions()?;
        match scenario {
            Scenario::KilledAt(step) => self.killed_at(step)?,
            Scenario::Paused => self.paused()?,
            Scenario::TooFewReplicas => self.too_few_replicas()?,
            Scenario::Unclean => self.unclean()?,
            Scenario::OneAfterTheOther => self.one_after_the_other(seed)?,
        }
        self.transactions()?;
        self.rest(Phase::End)
    }

    fn say(&self, what: &str) {
        println!("{:6} ms  {what}", self.begin.elapsed().as_millis());
    }

    /// Until each client had some more.
    fn transactions(&self) -> Result<(), Fault> {
        let count = |client: &Client<'_>| client.seen().outcomes.len();
        let before: Vec<usize> = self.clients.iter().map(count).collect();
        until("clients have transactions", || {
            Ok(self
                .clients
                .iter()
                .zip(&before)
                .all(|(client, before)| count(client) >= before + TRANSACTIONS))
        })
    }

    /// Until no client begins one any more, and the last ones are finished.
    fn rest(&self, phase: Phase) -> Result<(), Fault> {
        self.baton.set(phase);
        until("clients rest", || Ok(self.clients.iter().all(|client| client.seen().is_resting)))?;
        until("all is finished and replicated", || self.controller.is_quiet())
    }

    /// The coordinator is killed between two steps of a commit.
    fn killed_at(&mut self, step: Step) -> Result<(), Fault> {
        self.controller.stop_at(step)?;
        self.controller.stopped()?;
        self.controller.kill(0);
        self.say(&format!("broker 0, the coordinator, is killed; a commit was at {}", step.name()));
        // Where only one of the followers has the record, the other one takes over.
        let next = if step == Step::PrepareHalfReplicated { 2 } else { 1 };
        self.controller.fail_over(0, next)?;
        self.say(&format!("broker {next} is the coordinator"));
        self.transactions()?;
        self.controller.take_back(0)?;
        self.say("broker 0 is back, as a follower");
        Ok(())
    }

    /// The coordinator is replaced while it stands still, and does not know it afterwards.
    fn paused(&mut self) -> Result<(), Fault> {
        // One transaction each: where the next one has begun, an old marker is refused for its producer's epoch.
        self.rest(Phase::Rest)?;
        self.controller.stop_at(Step::PrepareReplicated)?;
        self.baton.set(Phase::Once);
        self.controller.stopped()?;
        self.controller.pause(0)?;
        self.say("broker 0, the coordinator, stands still before it sends the markers of a commit");
        self.controller.fail_over(0, 1)?;
        self.say("broker 1 is the coordinator");
        self.rest(Phase::Rest)?;
        self.controller.wake_up(0)?;
        self.controller.ask(0, "stop-at")?;
        self.say("broker 0 goes on, and sends them");
        until("its markers are refused", || Ok(self.controller.ask(0, "fenced")?.line != "NONE 0"))?;
        self.say("the leaders refuse them: TRANSACTION_COORDINATOR_FENCED");
        let mut builder = BatchBuilder::new(Offset(0));
        builder.push(&NewRecord { timestamp: -1, key: None, value: Some(b"late"), headers: &[] })?;
        let late = Message { line: "produce 0".to_owned(), body: builder.build()? };
        let Message { line, .. } = self.controller.ask(0, late)?;
        self.say(&format!("broker 0 still takes a record for orders-0, which nobody copies: {line}"));
        self.controller.take_back(0)?;
        self.say("broker 0 has heard of it, and follows");
        self.baton.set(Phase::Run);
        Ok(())
    }

    /// `min.insync.replicas` is not met.
    fn too_few_replicas(&mut self) -> Result<(), Fault> {
        self.controller.stop_at(Step::Arrived)?;
        self.controller.stopped()?;
        for broker in [1, 2] {
            self.controller.kill(broker);
            self.controller.fail_over(broker, 0)?;
        }
        self.say("brokers 1 and 2 are killed; a request to commit has just arrived at broker 0");
        self.controller.ask(0, "stop-at")?;
        // The record is in the log, and may yet be replicated.
        let is_pending = |client: &Client<'_>| {
            let seen = client.seen();
            let answers = seen.troubles.last().map_or(&[][..], |trouble| &trouble.answers);
            let at = |name| answers.iter().position(|(answer, _)| answer == name);
            at("COORDINATOR_NOT_AVAILABLE").is_some_and(|first| at("CONCURRENT_TRANSACTIONS") > Some(first))
        };
        until("a client hears that its commit is pending", || Ok(self.clients.iter().any(is_pending)))?;
        self.say("a client was told COORDINATOR_NOT_AVAILABLE, and that its transaction is pending");
        self.controller.take_back(1)?;
        self.say("broker 1 is back");
        self.transactions()?;
        self.controller.take_back(2)?;
        self.say("broker 2 is back");
        Ok(())
    }

    /// No surviving replica has all acknowledged records.
    fn unclean(&mut self) -> Result<(), Fault> {
        self.controller.kill(2);
        self.controller.fail_over(2, 1)?;
        self.say("broker 2 is killed; the others go on without it");
        self.transactions()?;
        self.controller.kill(0);
        self.controller.kill(1);
        self.say("brokers 0 and 1 are killed");
        self.controller.elect_unclean(2)?;
        self.say("broker 2 leads everything, with what it has");
        self.controller.take_back(0)?;
        self.controller.take_back(1)?;
        self.say("brokers 0 and 1 are back, and follow");
        Ok(())
    }
}

impl Story<'_> {
    /// Whichever broker, whenever: what it was doing is left to chance.
    fn one_after_the_other(&mut self, seed: u64) -> Result<(), Fault> {
        for round in 0..KILLS {
            let chance = mix(seed, [round]);
            thread::sleep(Duration::from_micros(chance % 50_000));
            let broker = (chance >> 16) as i32 % BROKERS;
            let next = (broker + 1 + (chance >> 8) as i32 % 2) % BROKERS;
            self.controller.kill(broker);
            self.controller.fail_over(broker, next)?;
            self.say(&format!("broker {broker} is killed; what it led is led by broker {next}"));
            self.transactions()?;
            self.controller.take_back(broker)?;
        }
        Ok(())
    }
}

/// What each client saw, but for the moments that pass between two transactions anyway.
fn print_troubles(clients: &[Client<'_>]) {
    for client in clients {
        let seen = client.seen();
        let longest = seen.troubles.iter().map(|trouble| trouble.took).max().unwrap_or_default();
        let (count, longest) = (seen.outcomes.len(), longest.as_millis());
        println!("{}, {count} transactions, waited for {longest} ms at most:", client.id);
        for trouble in &seen.troubles {
            if trouble.answers.iter().all(|(answer, _)| answer == "CONCURRENT_TRANSACTIONS") {
                continue;
            }
            let times = |(answer, times): &(String, usize)| match times {
                1 => answer.clone(),
                _ => format!("{answer} x{times}"),
            };
            let answers: Vec<String> = trouble.answers.iter().map(times).collect();
            let (since, took) = (trouble.since.as_millis(), trouble.took.as_millis());
            println!("{since:6} ms  {}: {}; {took} ms in all", trouble.request, answers.join(", "));
        }
    }
}

/// A line for each transaction.
fn outcomes(clients: &[Client<'_>]) -> String {
    let mut text = String::new();
    for client in clients {
        for (number, outcome) in client.seen().outcomes.iter().enumerate() {
            let outcome = match outcome {
                Outcome::Committed => "committed",
                Outcome::Aborted => "aborted",
                Outcome::Unknown => "unknown",
            };
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{} {number} {outcome}", client.id);
        }
    }
    text
}
