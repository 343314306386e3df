//! Finds the coordinators to probe, at the start and when they appear later.
//!
//! A coordinator is left out if the ACLs deny access to it, or if it is *absent*: its topic does not exist yet.

use std::time::Duration;

use super::poller::{METADATA_INTERVAL, PollSettings, Poller};
use crate::cluster::{Bootstrap, Client, ClusterError, Topology};
use crate::diagnosis::question::test_access;
use crate::failure::Failure;
use crate::input::coordinator::{Coordinator, Coordinators};
use crate::output::console::{Console, Style};

/// How often to look for a topic that does not exist yet.
const ABSENT_INTERVAL: Duration = Duration::from_secs(1);
/// How often to try a coordinator that was denied. Brokers log each denial.
const DENIED_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Discovery<'a> {
    client: &'a Client,
    bootstrap: Bootstrap<'a>,
    settings: PollSettings<'a>,
    /// Whether the user has named no coordinator or id, so that each usable coordinator is probed.
    takes_all: bool,
}

impl<'a> Discovery<'a> {
    pub(super) fn new(client: &'a Client, chosen: Option<Coordinators>, settings: PollSettings<'a>) -> Self {
        let bootstrap = Bootstrap::new(client, chosen.unwrap_or(Coordinators::Both).list());
        Self { client, bootstrap, settings, takes_all: chosen.is_none() && settings.names.is_none() }
    }

    /// Waits for the first coordinators.
    pub(super) fn connect(&mut self, console: &mut Console) -> Result<Poller<'a>, Failure> {
        let (topology, omission) = self.client.retry_and_warn(console, || self.find())?;
        omission.iter().for_each(|omission| console.say(Style::Warning, omission));
        let poller = Poller::new(self.client, &topology, self.settings);
        self.check_absent(&topology, &poller);
        Ok(poller)
    }

    /// Keeps looking for coordinators until the client is cancelled. It asks only while a coordinator is left out, or
    /// while no broker answers at its known address.
    pub(super) fn run(mut self, poller: &Poller<'_>) {
        while !self.client.cancel.is_cancelled() {
            let state = poller.state.lock();
            let is_incomplete = self.takes_all && state.topology.topics.len() < Coordinator::ALL.len();
            let interval = match state.topology.absent {
                Some(_) => ABSENT_INTERVAL,
                None if is_incomplete => DENIED_INTERVAL,
                None => METADATA_INTERVAL,
            };
            drop(state);
            self.client.sleep(interval);
            let no_broker_answers = poller.state.lock().links.values().all(|link| link.answered_ms.is_none());
            if !is_incomplete && !no_broker_answers {
                continue;
            }
            match self.find() {
                Ok((topology, _)) => {
                    poller.watch(&topology);
                    // `check_absent` is repeated only if it found an obstacle last time. More brokers or another
                    // setting can remove an obstacle, but a running cluster gains no new one.
                    if poller.state.lock().creation_obstacle.is_some() {
                        self.check_absent(&topology, poller);
                    }
                    poller.state.lock().topology.absent = topology.absent;
                }
                Err(error) => tracing::debug!(%error, "cannot look for coordinators"),
            }
        }
    }

    /// Returns the topology, and the warning about a coordinator that it lacks.
    fn find(&mut self) -> Result<(Topology, Option<String>), ClusterError> {
        if self.takes_all {
            return self.bootstrap.discover(&|broker, of| test_access(broker, of, self.settings.id_prefix));
        }
        let topology = match self.settings.names {
            Some(names) => self.bootstrap.ask_any(|broker| names.locate(broker, &Coordinator::ALL))?,
            None => self.bootstrap.topology()?,
        };
        Ok((topology, None))
    }

    /// Records whether something keeps Kafka from creating an absent coordinator's topic.
    fn check_absent(&self, topology: &Topology, poller: &Poller<'_>) {
        let found = topology.creation_obstacle(self.client);
        let mut state = poller.state.lock();
        if let Ok(Some(obstacle)) = &found {
            state.warn_once(obstacle.clone());
        }
        // A check that has failed counts as an obstacle too, so that `run` repeats it.
        let obstacle = found.unwrap_or_else(|error| {
            Some(format!("cannot check that the absent topic can be created: {error}"))
        });
        state.creation_obstacle = obstacle;
    }
}
