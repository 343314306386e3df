//! The order in which `verify` prints its findings. Those that stop a broker or a coordinator come first, and causes
//! come before their effects.

use redrive::internals::verify::{Finding, FindingKind as Kind, Severity};
use redrive::offsets_log::CONSUMER_OFFSETS_TOPIC;
use redrive::transaction_log::TRANSACTION_STATE_TOPIC;

use super::startup::{Startup, is_metadata};

/// What a finding means to an operator, from most to least urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// The node exits before it opens any topic's log, so this is the error that the operator sees first.
    StopsNode,
    StopsStartup,
    StopsCoordinator,
    LosesData,
    /// A checkpoint, snapshot or epoch file shows that records are missing. A corrupt batch may be the cause.
    ShowsLoss,
    OtherError,
    /// A note about something that may have made the last startup fail, and that the next startup repairs.
    MayHaveStoppedStartup,
    /// A note that limits the prediction, or that would be an error without the recovery after a crash.
    Doubt,
    /// A note that a healthy broker's directories can have.
    Routine,
}

impl Urgency {
    /// `startup` is the outcome that a broker's startup would have if this were the only finding.
    pub(super) fn of(finding: &Finding, startup: Startup) -> Self {
        if finding.severity == Severity::Note {
            return Self::of_note(finding);
        }
        let is_coordinator_log = finding
            .topic_partition
            .as_ref()
            .is_some_and(|name| [TRANSACTION_STATE_TOPIC, CONSUMER_OFFSETS_TOPIC].contains(&&*name.topic));
        match (startup, &finding.kind) {
            (
                Startup::Fails,
                Kind::Identity(_) | Kind::NodeConflict(_) | Kind::QuorumState(_) | Kind::DiskFull(_),
            ) => Self::StopsNode,
            (Startup::Fails, _) if is_metadata(finding) => Self::StopsNode,
            (_, Kind::MissingMetadataLog(_)) => Self::StopsStartup,
            (Startup::Fails, _) | (_, Kind::Unreadable(_)) => Self::StopsStartup,
            (
                _,
                Kind::CheckpointBeyondLog { .. }
                | Kind::SnapshotBeyondLog { .. }
                | Kind::EpochBeyondLog { .. },
            ) => Self::ShowsLoss,
            (Startup::LosesData, _) if is_coordinator_log => Self::StopsCoordinator,
            (Startup::LosesData, _) => Self::LosesData,
            _ => Self::OtherError,
        }
    }

    fn of_note(finding: &Finding) -> Self {
        match finding.kind {
            // These are errors after a clean shutdown, and only notes after a crash. But a broker deletes the clean
            // shutdown marker before it loads its logs. If it then fails on one of these, its directory looks as if it
            // had crashed.
            Kind::TornTail { .. } | Kind::IndexEntryFalse { .. } if !is_metadata(finding) => {
                Self::MayHaveStoppedStartup
            }
            Kind::TornTail { .. }
            | Kind::NotChecked(_)
            | Kind::Changed(_)
            | Kind::PreviewRecords
            | Kind::UnknownVersion(_)
            | Kind::CommitBeyondLog { .. }
            | Kind::FutureTimestamp { .. }
            | Kind::CoordinatorRetention(_)
            | Kind::DuplicateSegment { .. }
            | Kind::UncertainEnd { .. } => Self::Doubt,
            // A kind that is normally an error, and has been lowered to a note.
            _ if finding.kind.severity() == Severity::Error => Self::Doubt,
            _ => Self::Routine,
        }
    }
}
