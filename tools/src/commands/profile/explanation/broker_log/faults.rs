//! The faults that are still in effect where the broker logs end, and the sentences about them.

use std::collections::{BTreeMap, BTreeSet};

use crate::input::coordinator::Coordinator;
use crate::output::text::{first_few, sanitize, utc};

/// The number of partitions or brokers that a sentence names.
const NAMED_MAX: usize = 5;

/// The most urgent come first. The first four are *outages*: they can keep a broker from serving its partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    FatalExit,
    FailedDirectory,
    /// The broker is loading its logs at startup, which includes their recovery after a crash.
    Recovery,
    /// The process that has exited may be a second one, or one of those nodes in a file that have restarted.
    PossibleExit,
    Shutdown,
    OutOfMemory,
    DeadCleaner,
    Uncleanable,
}

#[derive(Clone, Debug)]
pub(super) struct Occurrence {
    pub(super) broker: Option<i32>,
    /// The directory, partition or fatal error that it is about, if any.
    pub(super) name: Box<str>,
    pub(super) ms: Option<i64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    pub(super) in_effect: BTreeMap<Fault, Vec<Occurrence>>,
    /// The last removal of each replica.
    pub(super) removals: Vec<Occurrence>,
}

impl Faults {
    pub(crate) fn has(&self, fault: Fault) -> bool {
        self.of(fault).next().is_some()
    }

    pub(crate) fn has_on(&self, broker: Option<i32>, faults: &[Fault]) -> bool {
        faults.iter().flat_map(|fault| self.of(*fault)).any(|one| one.broker == broker)
    }

    fn of(&self, fault: Fault) -> impl Iterator<Item = &Occurrence> {
        self.in_effect.get(&fault).into_iter().flatten()
    }

    /// The uncleanable partitions of a coordinator's topic.
    pub(crate) fn uncleanable_of(&self, of: Coordinator) -> BTreeSet<i32> {
        let names = self.of(Fault::Uncleanable).filter_map(|one| one.name.rsplit_once('-'));
        names
            .filter(|(topic, _)| *topic == of.topic())
            .filter_map(|(_, number)| number.parse().ok())
            .collect()
    }

    /// The time at which a broker last removed its replica of a group coordinator's partition.
    pub(super) fn removal_ms(&self, broker: Option<i32>, partition: i32) -> Option<i64> {
        let name = format!("{}-{partition}", Coordinator::Group.topic());
        self.removals.iter().find(|one| broker.is_some() && one.broker == broker && *one.name == name)?.ms
    }

    /// The most urgent outage, with its headline.
    pub(crate) fn outage(&self) -> Option<(Fault, &'static str)> {
        let outages = [
            (Fault::FatalExit, "A broker has exited"),
            (Fault::FailedDirectory, "A log directory has failed"),
            (Fault::Recovery, "A broker is still recovering its logs"),
            (Fault::PossibleExit, "A broker may have exited"),
        ];
        outages.into_iter().find(|(fault, _)| self.has(*fault))
    }

    /// A sentence for each kind of fault.
    pub(crate) fn sentences(&self) -> Vec<String> {
        self.in_effect.keys().filter(|fault| self.has(**fault)).map(|fault| self.sentence(*fault)).collect()
    }

    fn sentence(&self, fault: Fault) -> String {
        let place = |one: &Occurrence| {
            let broker = one.broker.map_or("an unnamed broker".to_owned(), |id| format!("broker {id}"));
            broker + &one.ms.map(|ms| format!(" at {}", utc(ms))).unwrap_or_default()
        };
        let places = first_few(self.of(fault).map(place), NAMED_MAX);
        let names = first_few(self.of(fault).map(|one| sanitize(&one.name)), NAMED_MAX);
        match fault {
            Fault::FatalExit => format!(
                "Kafka exited after a fatal error ({places}), and has not loaded its logs since. Read that error in the \
                 broker log, and run redrive verify on its server.properties before you start it."
            ),
            Fault::FailedDirectory => format!(
                "Kafka took {names} offline ({places}). The replicas there stay offline until that broker restarts. \
                 First check the disk, and run redrive verify on its server.properties."
            ),
            Fault::Recovery => format!(
                "Kafka was still starting, or recovering its logs ({places}), and its coordinators load only after that. \
                 If it is running, wait: a restart can begin the recovery again."
            ),
            Fault::PossibleExit => format!(
                "Kafka exited after a fatal error ({places}). That may have been a second process, which found the directory \
                 locked, or a node that has restarted. Check that the broker runs, and pass one file per broker or controller."
            ),
            Fault::Shutdown => {
                format!("Kafka shut down, or began to ({places}), and has not loaded its logs since.")
            }
            Fault::OutOfMemory => format!(
                "The broker log has an OutOfMemoryError outside the loads that it shows ({places}); unless that broker \
                 has restarted since, restart it with more memory."
            ),
            Fault::DeadCleaner => format!(
                "A log cleaner thread has died ({places}), so compacted topics grow until that broker restarts."
            ),
            Fault::Uncleanable => format!(
                "The log cleaner has marked {names} as uncleanable ({places}) until that broker restarts; redrive verify \
                 shows any damage."
            ),
        }
    }
}
