//! Explains the engine's *verdict* on an open transaction, and tells the user what to do about it.
//!
//! A transaction is *hanging* if no coordinator will complete it, and *late* if its coordinator should have completed
//! it by now. It is *undecided* if the inputs do not show whether it hangs, and *long-running* if it is old but within
//! its timeout.

use std::path::Path;

use redrive::internals::inspect::{Diagnosis, IdState, UndecidedReason, Verdict, assigned_replicas};
use redrive::internals::is_replicated_by_servers;
use redrive::log_dir::LogDir;
use redrive::transaction_log::TransactionState::{CompleteAbort, CompleteCommit, Empty};
use redrive::transaction_log::{TRANSACTION_STATE_TOPIC, decode_utf8};

use super::connection::Connection;
use super::step::Step;
use crate::input::journal::has_unapplied_records;
use crate::input::log_dir::partitions_in;
use crate::output::row::ranges;
use crate::output::shell::CommandLine;
use crate::output::text::{counted, cut, utc};

pub(crate) const NO_OWNER: &str = "no transactional id has its producer id";
pub(crate) const CHECK_COORDINATOR: &str =
    "do not abort it; check that its coordinator is running, and review its history";

/// Changes each verdict of hanging to undecided, if a crash has left records unapplied. They may complete the
/// transactions.
pub(crate) fn withhold_verdicts(open: &mut [Diagnosis], dirs: &[LogDir]) {
    if has_unapplied_records(dirs) {
        for hanging in open.iter_mut().filter(|one| one.verdict == Verdict::Hanging) {
            hanging.verdict = Verdict::Undecided(UndecidedReason::IncompleteLog);
        }
    }
}

/// Explains a verdict.
pub(crate) fn reason(open: &Diagnosis) -> String {
    match (&open.verdict, open.owner.as_deref()) {
        (Verdict::Undecided(doubt), _) => match doubt {
            UndecidedReason::IncompleteLog if open.may_be_catching_up => {
                "a redrive-server node may still be catching up from a snapshot, which only all nodes together can rule out"
                    .to_owned()
            }
            UndecidedReason::IncompleteLog => {
                "its marker may be in a corrupt or missing part of the log, or its outcome in a crashed store's journal or server's Raft log".to_owned()
            }
            UndecidedReason::NoTransactionLog => {
                "the inputs have no readable partition of __transaction_state".to_owned()
            }
            UndecidedReason::MissingPartitions(numbers) => format!(
                "its transactional id may be in a partition of __transaction_state that is missing or was refused: {}",
                ranges(&numbers.iter().copied().collect())
            ),
            UndecidedReason::NewerThanLog(until) => {
                format!("it is newer than the transaction log, which ends at {} UTC", utc(*until))
            }
        },
        (_, None) => NO_OWNER.to_owned(),
        (Verdict::Coordinated, Some(owner)) => format!("{}, and no marker has been written", state_of(owner)),
        (_, Some(owner)) => hanging_reason(open, owner),
    }
}

/// Explains why a transaction hangs although its producer id belongs to the transactional id `owner`.
fn hanging_reason(open: &Diagnosis, owner: &IdState) -> String {
    let state = state_of(owner);
    if owner.metadata.producer_id != open.transaction.producer_id {
        format!("{state}, with a new producer id")
    } else if matches!(owner.metadata.state, Empty | CompleteCommit | CompleteAbort) {
        state
    } else {
        format!("{state}, but not in {}", open.partition.topic_partition)
    }
}

pub(crate) fn state_of(IdState { id, metadata, .. }: &IdState) -> String {
    format!(
        "transactional id {} is {} since {} UTC",
        shown_id(id),
        metadata.state,
        utc(metadata.last_update_timestamp_ms)
    )
}

pub(crate) fn shown_id(id: &[u8]) -> String {
    cut(&decode_utf8(id), 100)
}

/// Describes the loss from an abort, if the transaction is [committed](Diagnosis::committed).
pub(crate) fn commit_warning(open: &Diagnosis) -> Option<String> {
    if !open.committed {
        return None;
    }

    let partition = &open.partition.topic_partition;
    let evidence = if open.is_commit_in_doubt {
        format!(
            "may have been committed, but the part of {partition} that would show this is deleted or unreadable"
        )
    } else {
        format!("was committed, but its marker is missing from {partition}")
    };
    let records = open.records.map_or_else(|| "records".to_owned(), |records| counted(records, "record"));
    Some(format!(
        "this transaction {evidence}: an abort would lose its {records} there for read_committed consumers"
    ))
}

/// The next steps for a hanging, late or undecided transaction that was found in log directories.
pub(crate) fn advice(open: &Diagnosis, dirs: &[LogDir]) -> Vec<Step> {
    let Diagnosis { partition, transaction, .. } = open;
    let name = &partition.topic_partition;
    let has_transaction_log = |dir: &&LogDir| partitions_in(dir, TRANSACTION_STATE_TOPIC).next().is_some();
    let mut coordinator_dirs: Vec<_> = dirs.iter().filter(has_transaction_log).map(LogDir::root).collect();
    coordinator_dirs.dedup();
    let connection = Connection::unknown();

    let mut steps = Vec::new();
    if !open.groups.is_empty() {
        let groups: Vec<_> = open.groups.iter().map(|group| cut(group, 100)).collect();
        steps.push(Step::new(format!("it holds up the offsets of consumer group {}", groups.join(", "))));
    }
    if let Some(warning) = commit_warning(open) {
        let first_kept = transaction.first_offset.max(open.offsets.log_start_offset);
        let read = CommandLine::new("read").path(&partition.path).option("--from", first_kept.to_string());
        let filter = format!("grep '\"producerId\":{},'", transaction.producer_id);
        steps.push(Step::new(warning));
        let condition = if open.is_commit_in_doubt { " if it was committed" } else { "" };
        steps.push(Step::with_command(
            format!("first save its records, so that you can produce them again{condition}"),
            format!("{read} --format ndjson | {filter}"),
        ));
    }

    match (&open.verdict, &open.owner) {
        (Verdict::Hanging, _) => {
            let action = match open.committed {
                true => {
                    "only if you accept that loss, unblock consumers by aborting it on the running cluster"
                }
                false => "to unblock consumers and discard its records, abort it on the running cluster",
            };
            steps.push(connection.abort(action, name, transaction.first_offset));
            if let Some(action) = offline_abort_action(open, dirs) {
                steps.push(Step::with_command(action, offline_abort_command(open, &coordinator_dirs)));
            }
        }
        (Verdict::Coordinated, Some(owner)) => {
            let mut describe = CommandLine::new("describe").paths(coordinator_dirs.first());
            for dir in coordinator_dirs.iter().skip(1) {
                describe = describe.option("--log-dir", dir);
            }
            let describe = describe.option("--transactional-id", &*decode_utf8(&owner.id)).arg("--history");
            steps.push(Step::with_command(CHECK_COORDINATOR, describe));
        }
        _ => steps.push(Step::with_command(
            "pass intact log directories of all brokers, copied at the same time, or ask the running cluster",
            connection.find_hanging(name),
        )),
    }
    steps
}

/// A dry run of `redrive abort`. `coordinator_dirs` are the log directories that have a part of the transaction log.
fn offline_abort_command(open: &Diagnosis, coordinator_dirs: &[&Path]) -> CommandLine {
    let Diagnosis { partition, transaction, .. } = open;
    let root = partition.path.parent().unwrap_or(&partition.path);
    let name = &partition.topic_partition;
    let mut abort = CommandLine::new("abort").path(root);
    // A bare word that starts with a hyphen would be taken for an option.
    abort = match name.topic.starts_with('-') {
        true => abort.option("--topic", &*name.topic).option("--partition", name.partition.to_string()),
        false => abort.arg(name.to_string()),
    };
    abort = abort.option("--producer-id", transaction.producer_id.to_string());
    if open.committed {
        abort = abort.arg("--even-if-committed");
    }
    for dir in coordinator_dirs.iter().filter(|dir| **dir != root) {
        abort = abort.option("--coordinator", dir);
    }
    abort.arg("--dry-run")
}

/// The sentence that introduces `redrive abort`, with its preconditions. Returns `None` if that command would refuse,
/// because the partition is in use or has other replicas.
fn offline_abort_action(Diagnosis { partition, .. }: &Diagnosis, dirs: &[LogDir]) -> Option<String> {
    let has_other_copy = dirs
        .iter()
        .flat_map(LogDir::partitions)
        .any(|one| one.topic_partition == partition.topic_partition && one.path != partition.path);
    if has_other_copy {
        return None;
    }
    for dir in dirs.iter().filter(|dir| partition.path.starts_with(dir.root())) {
        // A held directory is one that a running broker or store has locked. If it cannot be determined whether
        // redrive-server replicates the directory, assume that it does.
        if dir.is_held() || is_replicated_by_servers(dir).unwrap_or(true) {
            return None;
        }
    }

    let (replicas, consent) =
        match dirs.iter().find_map(|dir| assigned_replicas(dir, partition).ok()?).as_deref() {
            Some([_]) => ("as it has no other replica", ""),
            Some(_) => return None,
            None => {
                ("only if it has no other replica, which these inputs do not show", " --accept-data-loss")
            }
        };
    Some(format!(
        "or, {replicas}, after a clean shutdown of its broker (--in-place{consent} writes the marker)"
    ))
}
