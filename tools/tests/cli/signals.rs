//! SIGTERM and SIGHUP end a command as Ctrl-C does.

use std::fs;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use nix::sys::signal::Signal;
use redrive_tests::corpus;

use crate::common::{command, finish, handles_interrupt, send_signal, wait_for};

/// The arguments of a command that runs long enough to be signalled. The output path follows.
const ENDLESS: [&str; 4] = ["generate", "streams", "--bytes=20G", "--out"];

fn exit_code(child: &mut Child) -> Option<i32> {
    wait_for("the exit", || child.try_wait().unwrap().is_some());
    child.wait().unwrap().code()
}

fn entries(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// The signals for which a process has a handler, from SIGHUP in the lowest bit.
fn handled_signals(child: &Child) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
    let mask = status.split_whitespace().skip_while(|word| *word != "SigCgt:").nth(1).unwrap();
    u64::from_str_radix(mask, 16).unwrap()
}

#[test]
fn any_signal_once_or_twice_leaves_a_volume_ready_for_a_retry() {
    use Signal::{SIGHUP, SIGINT, SIGTERM};
    for signals in [&[SIGINT][..], &[SIGTERM], &[SIGHUP], &[SIGTERM, SIGTERM], &[SIGHUP, SIGINT]] {
        let volume = tempfile::tempdir().unwrap();
        // On a volume, the unfinished output is inside --out.
        fs::create_dir(volume.path().join("lost+found")).unwrap();
        let mut child = command().args(ENDLESS).arg(volume.path()).stderr(Stdio::null()).spawn().unwrap();
        wait_for("unfinished output", || {
            let mut staged = fs::read_dir(volume.path()).unwrap().flatten();
            staged.any(|entry| fs::read_dir(entry.path()).is_ok_and(|mut files| files.next().is_some()))
        });

        for signal in signals {
            send_signal(&child, *signal);
        }
        assert_eq!(exit_code(&mut child), Some(130), "{signals:?}");
        assert_eq!(entries(volume.path()), 1, "{signals:?}");

        let retry = ["generate", "distinct", "--ids=1", "--partitions=1", "--out"];
        finish(command().args(retry).arg(volume.path())).expect(0);
    }
}

#[test]
fn one_sigterm_ends_a_command_whose_output_is_blocked() {
    let logs = corpus::plain_data_dir();
    let large = corpus::case("data-large-batch").data_dirs[0].join("big-0");
    for (name, input) in [("list", &logs), ("read", &large)] {
        let mut command = command();
        let mut child =
            command.args([name, "--format=ndjson"]).arg(input).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        send_signal(&child, Signal::SIGTERM);
        assert_eq!(exit_code(&mut child), Some(130), "{name}");
    }
}

#[test]
fn sighup_stays_ignored_under_nohup() {
    let dir = tempfile::tempdir().unwrap();
    let mut shell = Command::new("sh");
    shell.args(["-c", "trap '' HUP; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_redrive")]);
    let mut child = shell.args(ENDLESS).arg(dir.path().join("out")).stderr(Stdio::null()).spawn().unwrap();
    wait_for("unfinished output", || entries(dir.path()) > 0 && handles_interrupt(child.id()));

    let handles_hangup = handled_signals(&child) & 1 != 0;
    send_signal(&child, Signal::SIGTERM);
    assert_eq!(exit_code(&mut child), Some(130));
    assert!(!handles_hangup);
    assert_eq!(entries(dir.path()), 0);
}
