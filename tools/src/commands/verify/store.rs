//! Predicts whether a redrive store can open its directory, by running the store's recovery in memory.

use redrive::internals::verify::{Finding, FindingKind, VerifyReport};
use redrive::internals::{can_salvage, check_store_recovery, check_stored_partitions};
use redrive::log_dir::LogDir;
use redrive::{Error, StoreError};

use super::configuration::error_at;

/// The reason why a store would refuse a directory, unless `known` already gives it.
pub(super) fn refusal(dir: &LogDir, known: &VerifyReport) -> Option<Finding> {
    // A single partition is not a store, and a directory whose lock is held is in use.
    if dir.is_single_partition() || dir.is_held() {
        return None;
    }

    let error = if can_salvage(dir).ok()? {
        check_store_recovery(dir).err()?
    } else {
        StoreError::from(check_stored_partitions(dir).err()?)
    };
    let reason = match error {
        // The store has started since.
        StoreError::Locked(_) => return None,
        // An unreadable file shows nothing about the store. It needs a finding only if the result would be clean.
        StoreError::Storage(ref error) if let Error::Io { path, source, .. } = &**error => {
            return (known.errors() == 0)
                .then(|| error_at(path, FindingKind::Unreadable(source.to_string())));
        }
        error => error.to_string(),
    };

    let is_same =
        |finding: &Finding| matches!(&finding.kind, FindingKind::Journal(text) if reason.contains(text));
    let kind = FindingKind::Journal(format!("a store does not open: {reason}"));
    (!known.findings.iter().any(is_same)).then(|| error_at(dir.root(), kind))
}
