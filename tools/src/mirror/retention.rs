//! Tells the records that a topic's own retention has removed from those that someone has deleted.
//!
//! A mirror keeps a backup only of the latter. Otherwise a mirror of a topic with retention would fill its disk.

use crate::cluster::Configs;
use crate::input::coordinator::Coordinator;

/// The records that a topic's retention may delete. A lower value deletes sooner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Retention {
    /// Those of any age, as with `retention.bytes`.
    AnyAge,
    /// Those older than `retention.ms`.
    OlderThanMs(i64),
    Nothing,
}

impl Retention {
    /// Returns `None` if the settings are unknown.
    pub(super) fn of(configs: &Configs) -> Option<Self> {
        if !configs.get("cleanup.policy")?.contains("delete") {
            return Some(Self::Nothing);
        }
        // A negative value means no limit.
        let limit = |name: &str| configs.get(name)?.parse::<i64>().ok().filter(|limit| *limit >= 0);
        Some(match (limit("retention.bytes"), limit("retention.ms")) {
            (Some(_), _) => Self::AnyAge,
            (None, Some(ms)) => Self::OlderThanMs(ms),
            (None, None) => Self::Nothing,
        })
    }

    /// The retention that a mirror applies without a backup. `known` is the topic's, if the user may read its settings.
    pub(super) fn followed(topic: &str, known: Option<Self>, is_following: bool) -> Self {
        // Retention in a coordinator's log is a mistake that deletes live state, and a mirror may have the last copy.
        if Coordinator::of_topic(topic).is_some() {
            return Self::Nothing;
        }
        // Nobody watches a following mirror, so it must not fill its disk even if it may not read the settings.
        known.unwrap_or(if is_following { Self::AnyAge } else { Self::Nothing })
    }

    pub(super) fn may_delete(self, age_ms: i64) -> bool {
        match self {
            Self::AnyAge => true,
            Self::OlderThanMs(ms) => age_ms > ms,
            Self::Nothing => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coordinators_log_is_backed_up_whatever_its_retention() {
        for topic in ["__consumer_offsets", "__transaction_state"] {
            for known in [None, Some(Retention::AnyAge), Some(Retention::OlderThanMs(1))] {
                assert_eq!(Retention::followed(topic, known, true), Retention::Nothing, "{topic} {known:?}");
            }
        }
    }
}
