//! Runs `redrive abort`, which appends an ABORT marker to a partition of a stopped broker.
//!
//! A wrong marker loses records or makes replicas diverge. So the command first checks that the transaction is open,
//! that the partition has no other replica, and that no coordinator will complete the transaction.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use redrive::Error;
use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::internals::inspect::{Inspector, Origin, Verdict, assigned_replicas};
use redrive::internals::{can_salvage, is_replicated_by_servers};
use redrive::io::Storage;
use redrive::log::{AppendError, MarkerRequest};
use redrive::log_dir::files::layout::CLEAN_SHUTDOWN;
use redrive::log_dir::{LogDir, PartitionDir, StoppedLog};
use redrive::producer_state::OngoingTransaction;
use redrive::types::{Offset, ProducerId, TopicPartition};

use super::aborted::{Aborted, HangingEvidence};
use super::refusal::{Refusal, Wanted};
use super::{json, text};
use crate::diagnosis::hanging::{commit_warning, reason, state_of, withhold_verdicts};
use crate::failure::{Failure, Status};
use crate::input::load::{Format, warn_about_running_broker};
use crate::input::log_dir::open_log_dir;
use crate::input::partition::PartitionArgs;
use crate::input::preflight::{Consent, in_memory, preflight};
use crate::input::values::{LimitFlags, parse_offset};
use crate::output::console::{Console, Style};
use crate::output::shell::CommandLine;
use crate::output::text::now_ms;
use crate::parallel::threads_or_cores;
use crate::process::memory::bound_bytes;
use crate::process::signals::end_on_interrupt;
use crate::progress::Bar;

/// The exit status section of the help.
pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0    the transaction was aborted, or would be
  1    refused: not open, not hanging, committed, replicated, or in need of recovery
  2    bad usage
  3    unknown whether it hangs or is replicated, an I/O error, or the files are in use
  130  interrupted; the marker was written completely or not at all";

/// Options of `redrive abort`.
#[derive(Clone, Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("mode").required(true).args(["in_place", "dry_run"])))]
#[command(group(clap::ArgGroup::new("transaction").required(true).args(["producer_id", "start_offset"])))]
pub(crate) struct AbortArgs {
    /// Producer id of the transaction, from find-hanging
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(i64).range(0..))]
    pub(crate) producer_id: Option<i64>,

    /// First offset of the transaction in the partition
    #[arg(long, value_name = "OFFSET", value_parser = parse_offset)]
    pub(crate) start_offset: Option<i64>,

    /// Write the marker
    #[arg(long)]
    pub(crate) in_place: bool,

    /// Show what would be written, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,

    /// Another log directory with __transaction_state or __cluster_metadata
    ///
    /// It may belong to any broker of the cluster, running or stopped. May be repeated.
    #[arg(long, value_name = "LOG_DIR")]
    pub(crate) coordinator: Vec<PathBuf>,

    /// Abort even if it is unknown whether a coordinator will complete the transaction
    #[arg(long)]
    pub(crate) even_if_undecided: bool,

    /// Output format
    ///
    /// Both json and ndjson print one object.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) format: Format,

    #[command(flatten)]
    pub(crate) place: PartitionArgs,

    /// Abort even if it was committed, losing its records
    #[arg(long)]
    even_if_committed: bool,

    /// Abort even if it is unknown whether the partition has other replicas
    ///
    /// If it has, the marker is lost, or the replicas diverge.
    #[arg(long)]
    accept_data_loss: bool,

    /// Refuse unless the transaction has this producer epoch
    #[arg(long, value_name = "EPOCH", hide_short_help = true)]
    producer_epoch: Option<i16>,

    /// Refuse unless the transaction has this coordinator epoch
    #[arg(long, value_name = "EPOCH", hide_short_help = true, allow_negative_numbers = true)]
    coordinator_epoch: Option<i32>,

    #[command(flatten)]
    limit: LimitFlags,
}

impl AbortArgs {
    /// Whether `--producer-epoch` or `--coordinator-epoch` names an epoch that the transaction does not have.
    fn names_other_epoch(&self, transaction: &OngoingTransaction) -> bool {
        let has_other_producer_epoch =
            self.producer_epoch.is_some_and(|epoch| epoch != transaction.producer_epoch);
        // A negative coordinator epoch counts as 0, as it does in the marker.
        let has_other_coordinator_epoch =
            self.coordinator_epoch.is_some_and(|epoch| epoch.max(0) != transaction.coordinator_epoch.max(0));
        has_other_producer_epoch || has_other_coordinator_epoch
    }
}

/// Why no marker was written.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
enum NotAborted {
    Refused(#[from] Refusal),
    Failed(#[from] Failure),
}

impl From<Error> for NotAborted {
    fn from(error: Error) -> Self {
        Failure::of_log(error).into()
    }
}

impl From<AppendError> for NotAborted {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::Log(error) => error.into(),
            other => Failure::Input(other.to_string()).into(),
        }
    }
}

/// Runs the command. A refusal to abort is reported in the status.
///
/// # Errors
/// [`Failure::Usage`] if no partition is named; [`Failure::Input`] if a broker is running; [`Failure::Damaged`] for a
/// log that a broker could not load; [`Failure::Engine`] for I/O errors; [`Failure::Output`].
pub(crate) fn run(args: &AbortArgs, console: &mut Console) -> Result<Status, Failure> {
    // The marker is written atomically, so an interruption is safe.
    end_on_interrupt()?;
    let dir = open_log_dir(&args.place.directory)?;
    let partition = args.place.find(&dir)?;

    let result = abort(args, &dir, partition, console)
        .map_err(|not_aborted| with_advice(not_aborted, args, &dir, partition));
    let result = match result {
        Ok(aborted) => Ok(aborted),
        Err(NotAborted::Refused(refusal)) => Err(refusal),
        Err(NotAborted::Failed(failure)) => return Err(failure),
    };

    let status = result.as_ref().map_or_else(Refusal::status, |_| Status::Fine);
    let wrap = console.wrap();
    let written = match (args.format, &result) {
        (Format::Text, Ok(aborted)) => {
            text::write(&mut *console.out, partition, aborted, args.dry_run, console.paint_out, wrap)
        }
        (Format::Text, Err(_)) => Ok(()),
        (Format::Json | Format::Ndjson, result) => {
            json::write(&mut *console.out, partition, args.dry_run, result.as_ref())
        }
    };
    let status = console.finish(written, status)?;

    match &result {
        Err(refusal) => console.say(Style::Bad, refusal),
        Ok(_) if args.dry_run => console.say(Style::Dim, "this was a dry run: nothing was changed"),
        Ok(_) => {}
    }
    Ok(status)
}

/// If a shell command would resolve the error, adds that command to its message.
fn with_advice(
    not_aborted: NotAborted,
    args: &AbortArgs,
    dir: &LogDir,
    partition: &PartitionDir,
) -> NotAborted {
    match not_aborted {
        NotAborted::Failed(Failure::Engine(Error::HeldByBroker { path })) => {
            // The suggested command takes a start offset. If the user gave a producer id, look that offset up.
            let first_offset = || {
                let open = dir.open_log(partition).ok()?.log.ongoing_transactions();
                Some(open.iter().find(|one| Some(one.producer_id.0) == args.producer_id)?.first_offset.0)
            };
            let offset = args
                .start_offset
                .or_else(first_offset)
                .map_or_else(|| "OFFSET".to_owned(), |offset| offset.to_string());
            NotAborted::Failed(Failure::Input(format!(
                "a running broker holds {}: stop it, or run kafka-transactions.sh --bootstrap-server \
                 HOST:PORT abort --topic {} --partition {} --start-offset {offset}",
                path.display(),
                partition.topic_partition.topic,
                partition.topic_partition.partition
            )))
        }
        NotAborted::Failed(Failure::Engine(error @ Error::NeedsRecovery { .. })) => {
            let command = CommandLine::new("recover").path(dir.root()).arg("--in-place").to_string();
            Refusal::NeedsRecovery { reason: error.to_string(), command }.into()
        }
        other => other,
    }
}

/// Makes all checks, and then writes the marker.
fn abort(
    args: &AbortArgs,
    dir: &LogDir,
    partition: &PartitionDir,
    console: &mut Console,
) -> Result<Aborted, NotAborted> {
    let root = dir.root();
    let storage = preflight(dir, &[&partition.path], args.dry_run)?;
    let open_log = |storage: Arc<dyn Storage>| LogDir::open(storage, root)?.open_stopped(partition);
    let stopped_at = last_clean_shutdown(root);

    // Make all checks on an overlay, which keeps any writes in memory.
    let overlay_log = open_log(in_memory())?;
    let transaction = args.find_transaction(partition, &overlay_log)?;
    if args.names_other_epoch(&transaction) {
        return Err(Refusal::OtherEpoch { partition: partition.topic_partition.clone(), transaction }.into());
    }

    let paths: Vec<_> = [root.to_path_buf()].into_iter().chain(args.coordinator.iter().cloned()).collect();
    let dirs = paths.iter().map(open_log_dir).collect::<Result<Vec<_>, _>>()?;
    if dirs.iter().any(LogDir::is_held) {
        warn_about_running_broker(console);
    }
    let replicas = check_only_replica(partition, &dirs)?;
    let name = &partition.topic_partition;
    let why = args.check_hanging(name, &transaction, &dirs, console.shows_progress)?;

    // A store or a server that has passed that check has no replicas, although it has no metadata log to say so.
    let is_standalone = can_salvage(dir)? || Origin::try_of(dir)? == Origin::Server;
    if replicas.is_none() && !is_standalone {
        let loss = format!(
            "it is unknown whether {name} has other replicas, and a marker on only one is lost, or makes them diverge; a \
             directory with __cluster_metadata-0 in --coordinator would settle that"
        );
        let consent = Consent { is_given: args.accept_data_loss, is_dry_run: args.dry_run };
        let consented =
            consent.require(&loss, "write the marker if you know that there is no other replica", console);
        consented.map_err(|refusal| Refusal::UnknownReplicas(refusal.to_string()))?;
    }

    // Open the real log, and make sure that no broker has changed it since the checks. A dry run stays on the overlay.
    let stopped = if args.dry_run { overlay_log } else { open_log(storage)? };
    let mut open = stopped.log().ongoing_transactions();
    if last_clean_shutdown(root) != stopped_at || !open.contains(&transaction) {
        let path = root.display();
        return Err(Failure::Input(format!("a broker used {path} during the check: run this again")).into());
    }
    open.retain(|one| *one != transaction);
    let before = stopped.log().offsets();

    let marker = abort_marker(&transaction);
    let added = stopped.append_markers(&[MarkerRequest { marker, transaction_version: 0 }], now_ms())?;
    let (Some(&offset), Some(segment)) = (added.marker_offsets.first(), added.segment) else {
        return Err(Failure::Input("the log rejected the marker".to_owned()).into());
    };
    let leader_epoch = added.leader_epoch;
    let after = added.offsets;
    Ok(Aborted { transaction, why, replicas, marker, offset, leader_epoch, segment, before, after, open })
}

/// Returns the marker that kafka-transactions.sh would send to abort the transaction.
fn abort_marker(transaction: &OngoingTransaction) -> TransactionMarker {
    let end =
        EndTransactionMarker { committed: false, coordinator_epoch: transaction.coordinator_epoch.max(0) };
    TransactionMarker {
        producer_id: transaction.producer_id,
        producer_epoch: transaction.producer_epoch,
        end,
    }
}

/// The time of the last clean shutdown. If it changes, a broker has run in between.
fn last_clean_shutdown(root: &Path) -> Option<SystemTime> {
    fs::metadata(root.join(CLEAN_SHUTDOWN)).and_then(|file| file.modified()).ok()
}

impl AbortArgs {
    /// Finds the open transaction that `--producer-id` or `--start-offset` selects.
    fn find_transaction(
        &self,
        partition: &PartitionDir,
        stopped: &StoppedLog,
    ) -> Result<OngoingTransaction, Refusal> {
        let open = stopped.log().ongoing_transactions();
        let wanted = match (self.producer_id, self.start_offset) {
            (Some(id), _) => Wanted::OfProducer(ProducerId(id)),
            (None, offset) => Wanted::Since(Offset(offset.unwrap_or(-1))),
        };
        let found = open.iter().find(|transaction| wanted.matches(transaction)).copied();
        let partition = partition.topic_partition.clone();
        found.ok_or(Refusal::NotOpen { partition, wanted, open })
    }

    /// Checks that no coordinator will complete the transaction.
    fn check_hanging(
        &self,
        name: &TopicPartition,
        transaction: &OngoingTransaction,
        dirs: &[LogDir],
        shows_progress: bool,
    ) -> Result<HangingEvidence, NotAborted> {
        let bar = Bar::new("abort", shows_progress);
        // A command that writes to a log is never restarted, so under a memory bound it begins on one thread.
        let threads = if bound_bytes().is_some() { NonZero::<usize>::MIN } else { threads_or_cores(None) };
        let inspector = Inspector::new(dirs.to_vec())
            .threads(threads)
            .limits(self.limit.limits())
            .progress(move |done, total| bar.partitions(done, total));
        let mut diagnoses = inspector.open_transactions(|other| other == name)?.transactions;
        // The journal of a crashed store may still complete a transaction. With such a journal, no verdict stays
        // hanging.
        withhold_verdicts(&mut diagnoses, dirs);
        let Some(diagnosis) = diagnoses.into_iter().find(|one| one.transaction == *transaction) else {
            return Err(Failure::Input(format!("{name} changed while it was read: run this again")).into());
        };

        let partition = name.clone();
        let transaction = *transaction;
        let reason = commit_warning(&diagnosis).unwrap_or_else(|| reason(&diagnosis));
        let must_keep_commit = diagnosis.committed && !self.even_if_committed;
        match diagnosis.verdict {
            Verdict::Hanging | Verdict::Undecided(_) if must_keep_commit => {
                Err(Refusal::Committed { partition, transaction, reason }.into())
            }
            Verdict::Hanging => Ok(HangingEvidence { owner: diagnosis.owner, reason }),
            Verdict::Undecided(_) if self.even_if_undecided => Ok(HangingEvidence {
                owner: diagnosis.owner,
                reason: format!("unknown whether it hangs: {reason}"),
            }),
            Verdict::Undecided(_) => Err(Refusal::Undecided { partition, transaction, reason }.into()),
            Verdict::Coordinated => {
                let state = diagnosis.owner.as_deref().map_or(reason, state_of);
                Err(Refusal::Coordinated { partition, transaction, state }.into())
            }
        }
    }
}

/// Refuses a partition that has other replicas. Returns the brokers that it is assigned to, or `None` if the inputs do
/// not show them.
fn check_only_replica(partition: &PartitionDir, dirs: &[LogDir]) -> Result<Option<Vec<i32>>, NotAborted> {
    let name = &partition.topic_partition;
    let refusal = |location| Refusal::OtherReplica { partition: name.clone(), location };

    // Another of the given directories may have a replica.
    let mut others = dirs.iter().flat_map(LogDir::partitions).filter(|other| other.path != partition.path);
    if let Some(other) = others.find(|other| other.topic_partition == *name) {
        return Err(refusal(format!("one of them in {}", other.path.display())).into());
    }

    // The partition's own directory may belong to a node of a redrive-server cluster.
    for own_dir in dirs.iter().filter(|dir| partition.path.starts_with(dir.root())) {
        let is_replicated = is_replicated_by_servers(own_dir).map_err(|error| {
            Failure::Input(format!(
                "cannot tell whether other redrive-server nodes have {name}: {error}; start the server, which names the remedy if it cannot use that file either"
            ))
        })?;
        if is_replicated {
            return Err(refusal("on the other nodes of its redrive-server cluster".to_owned()).into());
        }
    }

    // The cluster metadata in any of the directories may assign the partition to several brokers.
    let mut assigned = None;
    for dir in dirs {
        let brokers = assigned_replicas(dir, partition).map_err(|error| match error {
            Error::Io { .. } => Failure::Input(format!(
                "cannot tell whether {name} has other replicas: {error}; nothing was changed, and `redrive verify` names the remedy"
            )),
            other => Failure::of_log(other),
        })?;
        let Some(brokers) = brokers else { continue };
        if brokers.len() > 1 {
            let brokers: Vec<_> = brokers.iter().map(ToString::to_string).collect();
            return Err(refusal(format!("on brokers {}", brokers.join(", "))).into());
        }
        assigned = Some(brokers);
    }
    Ok(assigned)
}
