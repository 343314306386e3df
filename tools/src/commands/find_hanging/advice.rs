//! The next steps for a transaction that was found on a live cluster, or that is still within its timeout.

use redrive::transaction_log::decode_utf8;

use super::report::{FindingKind, TransactionFinding};
use crate::diagnosis::connection::Connection;
use crate::diagnosis::hanging::CHECK_COORDINATOR;
use crate::diagnosis::step::Step;

/// The next steps for a transaction that was found on a live cluster.
pub(super) fn live_advice(finding: &TransactionFinding, connection: &Connection) -> Vec<Step> {
    let TransactionFinding { partition, transaction, .. } = finding;
    let history = finding.owner.as_ref().map(|owner| {
        connection.redrive("describe").option("--transactional-id", &*decode_utf8(&owner.id)).arg("--history")
    });
    let loss = "an abort discards its records in this partition, even if the transaction was committed";
    match (finding.kind, history) {
        (FindingKind::Hanging, history) => vec![
            match history {
                Some(history) => Step::with_command(format!("{loss}; first check how it ended"), history),
                None => Step::new(loss),
            },
            connection.abort("to unblock consumers, abort it", partition, transaction.first_offset),
        ],
        (FindingKind::LongRunning, _) => running_advice(finding, connection),
        (FindingKind::Late, Some(history)) => vec![Step::with_command(CHECK_COORDINATOR, history)],
        _ => vec![Step::with_command(
            "do not abort it yet; remove the cause, then check again",
            connection.find_hanging(partition),
        )],
    }
}

/// The next steps for a transaction that is within its timeout.
pub(super) fn running_advice(finding: &TransactionFinding, connection: &Connection) -> Vec<Step> {
    match &finding.owner {
        Some(owner) => connection.end_running(&decode_utf8(&owner.id)),
        None => Vec::new(),
    }
}
