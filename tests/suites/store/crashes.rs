//! The bank under simulated power loss, a full disk and SIGKILL.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use redrive::StoreError;
use redrive::durability::Durability;
use redrive::internals::verify::Verify;
use redrive::io::FileSystem;
use redrive::testing::{CrashFault, CrashStorage};
use redrive_tests::scale::scaled;

use super::bank::{Bank, Counts};
use super::support::{DIR, Outcome, clock, eager, on};

/// The environment variable that makes a test the child process, and carries its arguments.
const CHILD: &str = "REDRIVE_BANK";

/// A planted bug, which the audit must find.
#[derive(Clone, Copy, PartialEq)]
enum Bug {
    None,
    AcknowledgesBeforeSync,
    SplitsTransfers,
}

/// Runs the bank from creation to shutdown with a fault at one storage operation, loses power, loses it again during
/// recovery, and audits. Returns whether the run reached the fault.
fn simulate(at: usize, fault: CrashFault, bug: Bug) -> Result<bool, String> {
    let storage = CrashStorage::new(at as u64);
    let clock = clock();
    let mut acknowledged = Counts::default();
    let options = match bug {
        Bug::AcknowledgesBeforeSync => on(&storage).durability(Durability::PageCache),
        _ => on(&storage),
    };

    storage.set_fault(at, fault);
    let ran = Bank::open(options, DIR, &clock).and_then(|mut bank| {
        bank.splits_transfers = bug == Bug::SplitsTransfers;
        bank.run(Counts::default(), 7, |teller, count| acknowledged[teller] = count)?;
        bank.await_cleanup(|| storage.operations() > at);
        bank.store.close()
    });

    let is_reached = storage.operations() > at;
    match ran {
        Err(error) if !is_reached => return Err(format!("failed without a fault: {error}")),
        Ok(()) | Err(StoreError::DiskFull(_) | StoreError::Background { .. }) => {}
        Err(error) if fault == CrashFault::DiskFull => return Err(format!("wrong error: {error:?}")),
        Err(_) => {}
    }

    // The second fault is at an arbitrary operation of the recovery.
    if fault == CrashFault::Stop {
        storage.power_loss(at as u64);
        storage.set_fault(at * 7 % 150, fault);
        drop(Bank::open(on(&storage), DIR, &clock));
        storage.power_loss(!at as u64);
    }

    storage.clear_fault();
    let options =
        if bug == Bug::AcknowledgesBeforeSync { on(&storage).accept_data_loss() } else { on(&storage) };
    let bank = Bank::open(options, DIR, &clock).map_err(|error| format!("cannot reopen: {error}"))?;
    let counts = bank.audit(acknowledged)?;

    // The recovered bank must also work.
    bank.run(counts, 1, |_, _| {})
        .and_then(|()| bank.store.close())
        .map_err(|error| format!("after recovery: {error}"))?;
    Ok(is_reached)
}

/// The store's threads interleave differently in each run, so this continues until several runs end before the fault.
fn sweep(fault: CrashFault, step: usize) {
    let mut at = 0;
    let mut unreached = 0;
    while unreached < scaled(1, 20) {
        let is_reached =
            simulate(at, fault, Bug::None).unwrap_or_else(|error| panic!("operation {at}: {error}"));
        unreached += usize::from(!is_reached);
        at += step;
    }

    println!("{fault:?}: {} runs up to operation {at}", at / step);
    assert!(at > 500, "only {at} operations");
}

#[test]
fn totals_survive_power_loss_at_sampled_operations() {
    sweep(CrashFault::Stop, scaled(97, 1));
}

#[test]
fn a_full_disk_gives_a_typed_error_and_loses_nothing() {
    sweep(CrashFault::DiskFull, scaled(211, 5));
}

#[test]
fn the_audit_catches_planted_bugs() {
    let storage = CrashStorage::new(0);
    let opened = Bank::open(on(&storage), DIR, &clock()).map(|_bank| storage.operations()).expect("a bank");
    let cases = [
        (Bug::AcknowledgesBeforeSync, "lost commit"),
        (Bug::SplitsTransfers, "wrong total"),
        (Bug::SplitsTransfers, "partial transaction"),
    ];

    for (bug, finding) in cases.into_iter().take(scaled(2, 3)) {
        let is_caught =
            |at| simulate(at, CrashFault::Stop, bug).is_err_and(|error| error.starts_with(finding));
        // The faults are spread over the transfers, which follow the operations of the open.
        assert!((0..400).map(|run| opened + 30 + run * 7 % 300).any(is_caught), "never found: {finding}");
    }
}

#[test]
fn totals_survive_sigkill() -> Outcome {
    if let Ok(setup) = std::env::var(CHILD) {
        return run_until_killed(&setup);
    }

    let temporary = tempfile::tempdir()?;
    let mut acknowledged = Counts::default();
    let dir = temporary.path().to_str().ok_or("no UTF-8 path")?;
    let kills = scaled(4, 200);
    for run in 0..kills {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["--exact", "crashes::totals_survive_sigkill", "--nocapture"])
            .env(CHILD, serde_json::to_string(&(dir, run, acknowledged))?)
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines().map_while(Result::ok);
        let mut reports = lines.filter_map(|line| serde_json::from_str::<Counts>(&line).ok());

        // Every fifth child is killed without waiting for a report, often during recovery.
        let wanted = if run % 5 == 2 { 0 } else { 20 + run * 7 % 30 };
        acknowledged = reports.by_ref().take(wanted).last().unwrap_or(acknowledged);
        // The prime factor varies the moment of the kill.
        std::thread::sleep(Duration::from_micros(run as u64 * 7919 % 40_000));
        child.kill()?;
        assert_eq!(child.wait()?.signal(), Some(nix::libc::SIGKILL), "child {run} ended by itself");
        acknowledged = reports.last().unwrap_or(acknowledged);
    }

    let bank = open_for_run(dir, kills)?;
    let counts = bank.audit(acknowledged)?;
    assert!(counts.iter().all(|count| *count > 3 * kills), "{counts:?}");

    bank.await_cleanup(|| false);
    bank.store.close()?;
    let report = Verify::open(Arc::new(FileSystem), [dir])?.run(&AtomicBool::new(false), &mut |_| {})?;
    assert_eq!(report.errors(), 0, "{:?}", report.all_findings().collect::<Vec<_>>());
    println!("{kills} kills, transfers: {counts:?}");
    Ok(())
}

/// Each run's clock starts later than that of the run before it.
fn open_for_run(dir: &str, run: usize) -> Result<Bank, StoreError> {
    let clock = clock();
    clock.advance(run as i64 * 10_000);
    Bank::open(eager(), dir, &clock)
}

/// Audits what the previous child left, then prints the counts after each commit.
fn run_until_killed(setup: &str) -> Outcome {
    let (dir, run, acknowledged): (String, usize, Counts) = serde_json::from_str(setup)?;
    let bank = open_for_run(&dir, run)?;
    let from = bank.audit(acknowledged).inspect_err(|error| {
        eprintln!("{error}");
        std::process::exit(1)
    })?;

    let mut counts = from;
    println!("\n{counts:?}");
    Ok(bank.run(from, usize::MAX, |teller, count| {
        counts[teller] = count;
        println!("{counts:?}");
    })?)
}
