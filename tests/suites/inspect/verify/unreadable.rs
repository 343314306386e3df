//! A file that cannot be read says nothing about the records. So it must neither cause another finding nor silently hide one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use redrive::Error;
use redrive::internals::inspect::Inspector;
use redrive::internals::verify::{FindingKind, Severity};
use redrive::io::{FileSystem, Storage};
use redrive_tests::corpus;
use redrive_tests::files::{copy_tree, paths_below};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::harness::log::log_name;
use redrive_tests::scale::is_deep;

/// What a verification says about the directories.
#[derive(Debug)]
struct Verdict {
    /// The findings, except those that say that something was not checked.
    faults: BTreeSet<(PathBuf, String, bool)>,
    is_complete: bool,
}

fn verify(storage: Arc<dyn Storage>, disks: &[PathBuf]) -> Result<Verdict, Error> {
    let (files, cross_check) = Inspector::open(storage, disks)?.verify(None, &mut |_| {})?;
    let mut verdict = Verdict { faults: BTreeSet::new(), is_complete: true };

    for finding in files.all_findings() {
        if matches!(finding.kind, FindingKind::Unreadable(_) | FindingKind::NotChecked(_)) {
            verdict.is_complete = false;
        } else {
            let is_error = finding.severity == Severity::Error;
            verdict.faults.insert((finding.path.clone(), finding.kind.name().to_owned(), is_error));
        }
    }
    for finding in cross_check.iter().flat_map(|check| &check.findings) {
        let is_error = finding.severity == Severity::Error;
        verdict.faults.insert((finding.path.clone(), format!("{:?}", finding.offset), is_error));
    }
    Ok(verdict)
}

/// A storage in which these calls fail for one file or directory.
fn failing(calls: [&'static str; 2], failing_path: &Path) -> Arc<dyn Storage> {
    let failing_path = failing_path.to_owned();
    hooked(Arc::new(FileSystem), move |call, path| {
        let fails = calls.contains(&call) && path == failing_path;
        if fails { Err(io::ErrorKind::PermissionDenied.into()) } else { Ok(()) }
    })
}

/// Makes each file and directory unreadable in turn. `errors` is the number of errors that the directories really have.
fn check_each_path(disks: &[PathBuf], errors: usize) {
    let truth = verify(Arc::new(FileSystem), disks).unwrap();
    assert!(truth.is_complete);
    assert_eq!(truth.faults.iter().filter(|(_, _, is_error)| *is_error).count(), errors, "{truth:?}");

    let mut wrong = Vec::new();
    for path in disks.iter().flat_map(|disk| paths_below(disk)) {
        for calls in [["open", "list"], ["read_at", "map"]] {
            // Without some checkpoints, a directory does not open at all.
            let Ok(verdict) = verify(failing(calls, &path), disks) else { continue };
            let invented = Vec::from_iter(verdict.faults.difference(&truth.faults));
            if !invented.is_empty() {
                wrong.push(format!("{calls:?} of {path:?} invents {invented:?}"));
            }
            if verdict.is_complete && verdict.faults != truth.faults {
                wrong.push(format!("{calls:?} of {path:?} silently hides a finding"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn an_unreadable_file_of_a_healthy_broker_shows_no_damage() {
    let inputs: &[&str] = if is_deep() {
        &["disk1", "disk2"]
    } else {
        &["disk1/orders-20", "disk1/orders-21", "disk1/__transaction_state-0"]
    };
    check_each_path(&Vec::from_iter(inputs.iter().map(|input| corpus::nodes().join("node").join(input))), 0);
}

#[test]
fn an_unreadable_file_hides_neither_a_hanging_transaction_nor_a_lost_segment() {
    let logs = corpus::fixtures().join("released-26bd1c9d/logs-clean");
    check_each_path(std::slice::from_ref(&logs), 1);

    // Only the manifest shows that this compacted log had another segment. Without a transaction log, nothing hangs.
    let copy = tempfile::tempdir().unwrap();
    let root = copy.path().canonicalize().unwrap().join("logs");
    copy_tree(&logs, &root).unwrap();
    fs::remove_dir_all(root.join("__transaction_state-0")).unwrap();
    for extension in ["log", "index", "timeindex"] {
        fs::remove_file(root.join("stock-0").join(log_name(0)).with_extension(extension)).unwrap();
    }
    check_each_path(&[root], 1);
}
