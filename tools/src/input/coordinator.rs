//! Kafka's two coordinators, and the option that selects them.

use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;
use serde::{Serialize, Serializer};

/// A coordinator and its log. In JSON it is the name of the topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Coordinator {
    #[default]
    Transaction,
    Group,
}

impl Coordinator {
    pub(crate) const ALL: [Self; 2] = [Self::Transaction, Self::Group];

    pub(crate) fn topic(self) -> &'static str {
        self.choose(TRANSACTION_STATE_TOPIC, CONSUMER_OFFSETS_TOPIC)
    }

    /// Returns the coordinator whose log is this topic.
    pub(crate) fn of_topic(topic: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|of| of.topic() == topic)
    }

    /// The word before "coordinator", and the value of `--coordinator`.
    pub(crate) fn name(self) -> &'static str {
        self.choose("transaction", "group")
    }

    /// What this coordinator's ids are called.
    pub(crate) fn id_noun(self) -> &'static str {
        self.choose("transactional id", "group")
    }

    /// What this coordinator keeps in its log, in the plural.
    pub(crate) fn state_noun(self) -> &'static str {
        self.choose("transactional ids", "committed offsets")
    }

    /// Returns the value that belongs to this coordinator.
    pub(crate) fn choose<T>(self, transaction: T, group: T) -> T {
        match self {
            Self::Transaction => transaction,
            Self::Group => group,
        }
    }
}

impl Serialize for Coordinator {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.topic())
    }
}

/// The value of `--coordinator`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Coordinators {
    /// The transaction coordinator, whose log is __transaction_state
    #[default]
    #[value(aliases = ["transactions", "__transaction_state"])]
    Transaction,
    /// The group coordinator, whose log is __consumer_offsets
    #[value(aliases = ["groups", "__consumer_offsets"])]
    Group,
    /// Both of them
    #[value(alias = "all")]
    Both,
}

impl Coordinators {
    pub(crate) fn list(self) -> &'static [Coordinator] {
        match self {
            Self::Transaction => &[Coordinator::Transaction],
            Self::Group => &[Coordinator::Group],
            Self::Both => &Coordinator::ALL,
        }
    }
}
