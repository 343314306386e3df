//! Who opens a log, and what each opener does about damage.
//!
//! [`Opener::action`] is the only table of actions, and [`Opener::remedy`] the only table of advice. The
//! [admission](crate::log_dir::manager) applies them to the damage that shows before a log is opened, and the loader to a
//! bad batch, which only its scan finds.

use std::path::PathBuf;

use self::Damage::{BadBatch, Gap, Hole, LostEnd, NoDirectory, Unflushed, Unrecorded};
use self::Opener::{Kafka, Logs, Replica, Standalone, Store};
use crate::format::error::{Error, MissingRecords};
use crate::format::types::Offset;
use crate::log::journal::LogEnd;
use crate::log::manifest_file::Recording;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Opener {
    /// A single log that no admission has seen: a new one, an inactive one, or a reader's copy. Its writes bypass any store's
    /// journal, so it deletes the store's witness file.
    Standalone,
    /// A command that follows Kafka's rules, and has applied and removed any journal.
    Kafka,
    Logs,
    /// A store without replicas.
    Store,
    /// A replicated store. A follower fetches only from its log end, so it gets a lost end back, but no hole.
    Replica,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// Records after the recovery point are missing, as after a power loss.
    Unflushed,
    /// Offsets are missing, but a healthy log can have the same files.
    Gap,
    /// Flushed records are missing at the end.
    LostEnd,
    /// Flushed records are missing before the last segment.
    Hole,
    /// A segment has records, but a valid manifest does not explain it.
    Unrecorded,
    BadBatch,
    NoDirectory,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Opens the log, and lists the loss in `suspected_losses`.
    Report,
    /// Also gives up the records after the loss.
    Cut,
    Refuse,
}

/// The batches that recovery must not remove, even if one of them is damaged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Keeps {
    /// As in Kafka.
    #[default]
    Nothing,
    /// Those below this end in a store's journal.
    Acknowledged(LogEnd),
    /// Those below this recovery point.
    Flushed(Offset),
    /// Those whose removal would leave a hole.
    NoHole,
}

/// The decisions with which one log is opened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogPlan {
    pub(crate) opener: Opener,
    pub(crate) recording: Recording,
    /// Whether the scan may start at the log's recovery checkpoint.
    pub(crate) resumes: bool,
    /// Whether the caller has synced the log directory since the partition's directory was created.
    pub(crate) is_name_synced: bool,
    pub(crate) keeps: Keeps,
    /// The offset of a loss, after which recovery deletes all segments.
    pub(crate) end_at: Option<Offset>,
}

impl LogPlan {
    pub(crate) fn new(opener: Opener, recording: Recording) -> Self {
        Self { opener, recording, resumes: false, is_name_synced: false, keeps: Keeps::Nothing, end_at: None }
    }
}

impl Opener {
    /// A store keeps its witness file, and may close a log with a few batches after the last snapshot.
    pub(crate) fn is_store(self) -> bool {
        matches!(self, Store | Replica)
    }

    pub(crate) fn action(self, damage: Damage, accepts_loss: bool) -> Action {
        match (self, damage) {
            (_, Unrecorded | BadBatch | NoDirectory) => Action::Refuse,
            (Replica, Unflushed | LostEnd) => Action::Cut,
            (_, Unflushed | Gap) => Action::Report,
            // The later segments may be the last copy of their records, so the operator decides.
            (_, LostEnd | Hole) if accepts_loss => Action::Cut,
            (_, LostEnd | Hole) => Action::Refuse,
        }
    }

    /// No remedy has a semicolon, so that [`without_remedy`] finds its start.
    pub(crate) fn remedy(self, damage: Damage) -> &'static str {
        match (self, damage) {
            (_, Unflushed | Gap) => "the log is open without them",
            (_, Unrecorded) => "copy the stopped directory into an empty one, or move the named files away",
            (Store, _) => {
                "restore the whole directory, or accept the loss with `redrive recover --in-place --accept-data-loss` or \
                 StoreOptions::accept_data_loss"
            }
            (Replica, LostEnd | Hole) => {
                "restore the missing segments, or take this replica out of the ISR and open it once with \
                 `accept_data_loss`, which deletes the later segments so that it fetches them again"
            }
            (Replica, BadBatch | NoDirectory) => {
                "restore the partition, or take this replica out of the ISR and put an empty directory in the partition's place"
            }
            (Logs, NoDirectory) => {
                "restore the partition, or open the directory with `skip_refused` and create it with `Logs::log`"
            }
            (Standalone | Kafka, NoDirectory) => {
                "restore the partition, or open the directory again and create it"
            }
            (Standalone | Kafka | Logs, LostEnd | Hole | BadBatch) => {
                "restore the segments, or accept the loss with `redrive recover --in-place --accept-data-loss`"
            }
        }
    }

    pub(crate) fn advise(self, damage: Damage, loss: MissingRecords) -> MissingRecords {
        MissingRecords { remedy: self.remedy(damage), ..loss }
    }

    /// The refusal for damage that is no range of missing offsets.
    pub(crate) fn inconsistent(self, damage: Damage, path: PathBuf, cause: &str) -> Error {
        Error::Inconsistent { path, reason: format!("{cause}; {}", self.remedy(damage)) }
    }
}

/// The cause in the `reason` of an [`Error::Inconsistent`].
pub(crate) fn without_remedy(reason: &str) -> &str {
    reason.rsplit_once("; ").map_or(reason, |(cause, _)| cause)
}
