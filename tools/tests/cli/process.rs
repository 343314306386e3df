//! The command as a process: closed pipes, signals, terminals, and a running broker.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_tests::corpus;
use redrive_tests::files::files_in;
use serde_json::json;

use crate::common::{
    ONGOING, batches, command, copy_of, finish, handles_interrupt, hold, plain, redrive, send_signal, states,
    value, wait_for, write_log,
};

#[test]
fn a_closed_pipe_ends_quietly() {
    let dir = plain();
    let log = corpus::case("txn-state-small-v1").data_dirs[0]
        .join("__transaction_state-0/00000000000000000000.log");
    let log = log.to_string_lossy().into_owned();
    let mixed = corpus::case("data-mixed").data_dirs[0].to_string_lossy().into_owned();
    for args in [
        vec!["list", &dir],
        vec!["list", "--format", "json", &dir],
        vec!["list", "--format", "ndjson", &dir],
        vec!["replay", "--format", "json", &dir],
        vec!["replay", &dir],
        vec!["describe", "--history", &dir, "acct-00004"],
        vec!["dump", "--transaction-log-decoder", "--files", &log],
        vec!["dump", "--transaction-log-decoder", "--format", "kafka", "--files", &log],
        vec!["read", &mixed, "events-0"],
        vec!["read", "--isolation", "read-committed", "--format", "json", &mixed, "events-0"],
        vec!["read", "--max-records", "1", "--format", "ndjson", &mixed, "events-0"],
        vec!["describe-producers", &mixed, "events-0"],
        vec!["find-hanging", &mixed],
        vec!["compact", "--dry-run", "--format", "json", &dir],
        vec!["completions", "bash"],
        vec!["man"],
        vec!["--help"],
    ] {
        let mut child = command().args(&args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Closed before the first byte, so that the first write fails, however little there is to write.
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{args:?}");
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{args:?}");
    }

    // The pipe closes in the middle of the output, as with `head`.
    let mut child =
        command().args(["list", "--format", "ndjson", &dir]).stdout(Stdio::piped()).spawn().unwrap();
    let mut head = [0; 100];
    child.stdout.take().unwrap().read_exact(&mut head).unwrap();
    assert!(head.starts_with(b"{\"partition\":0,"));
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn a_closed_pipe_does_not_hide_a_refused_partition() {
    let root = tempfile::tempdir().unwrap();
    let mut damaged = states(&[("a", ONGOING), ("b", ONGOING)]);
    damaged[0].crc_flip = 1;
    write_log(root.path(), 0, &damaged);
    write_log(root.path(), 1, &states(&[("c", ONGOING)]));
    let args = ["list", "--format", "ndjson", root.path().to_str().unwrap()];
    let mut child = command().args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(String::from_utf8_lossy(&output.stderr).lines().count(), 1);
}

/// A directory that takes tens of seconds to load and little space: one segment of 16 MB under 3,000 names.
fn write_slow_directory(root: &Path) {
    let value = value(ONGOING);
    let ids: Vec<Vec<u8>> =
        (0..80_000).map(|i| format!("id-{}-{}", i % 100, "x".repeat(60)).into_bytes()).collect();
    let records: Vec<_> = ids.iter().map(|id| (&**id, Some(value.clone()))).collect();
    let segment = write_log(root, 0, &batches(&records));
    for partition in 1..3000 {
        let dir = root.join(format!("__transaction_state-{partition}"));
        fs::create_dir(&dir).unwrap();
        fs::hard_link(&segment, dir.join(segment.file_name().unwrap())).unwrap();
    }
}

/// Presses Ctrl-C until the process is gone.
fn interrupt(child: &mut Child) -> ExitStatus {
    let pid = Pid::from_raw(child.id().cast_signed());
    let mut status = None;
    wait_for("the end of an interrupted process", || {
        status = child.try_wait().unwrap();
        if status.is_none() {
            kill(pid, Signal::SIGINT).unwrap();
            std::thread::sleep(Duration::from_millis(50));
        }
        status.is_some()
    });
    status.unwrap()
}

/// Opens a pseudo-terminal. Returns the end that a process writes to, and a receiver of its output.
fn terminal() -> (OwnedFd, mpsc::Receiver<Vec<u8>>) {
    let size = Winsize { ws_row: 24, ws_col: 120, ws_xpixel: 0, ws_ypixel: 0 };
    let pty = openpty(&size, None).unwrap();
    let mut master = File::from(pty.master);
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut piece = [0; 4096];
        // Reading fails once the other end is closed.
        while let Ok(read) = master.read(&mut piece) {
            if read == 0 || sender.send(piece[..read].to_vec()).is_err() {
                break;
            }
        }
    });
    (pty.slave, receiver)
}

fn all_of(terminal: mpsc::Receiver<Vec<u8>>) -> String {
    String::from_utf8_lossy(&terminal.into_iter().flatten().collect::<Vec<_>>()).into_owned()
}

#[test]
fn ctrl_c_cancels_a_load_and_progress_shows_unless_quiet() {
    let root = tempfile::tempdir().unwrap();
    write_slow_directory(root.path());
    let dir = root.path().to_str().unwrap();

    // One press is enough.
    let mut child = command()
        .args(["replay", "--threads", "1", dir])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for("a handler for interrupts", || handles_interrupt(child.id()));
    send_signal(&child, Signal::SIGINT);
    wait_for("the end", || child.try_wait().unwrap().is_some());
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(130));
    assert_eq!(String::from_utf8_lossy(&output.stderr), "redrive: interrupted\n");
    assert!(output.stdout.is_empty(), "no partial result");

    // A terminal shows a progress bar.
    let on_terminal = |options: &[&str]| {
        let (slave, screen) = terminal();
        let mut command = command();
        command.args(["replay", "--threads", "1", dir]).args(options).env("TERM", "xterm");
        (command.stdout(Stdio::null()).stderr(slave).spawn().unwrap(), screen)
    };
    let (mut child, screen) = on_terminal(&[]);
    let mut seen = String::new();
    wait_for("progress", || {
        seen.extend(screen.try_iter().map(|piece| String::from_utf8_lossy(&piece).into_owned()));
        ["of 3000 partitions", " records · ", " ids", "/s · ", " left", " %"]
            .iter()
            .all(|part| seen.contains(part))
    });
    assert_eq!(interrupt(&mut child).code(), Some(130));

    // Not with --quiet.
    let (mut child, screen) = on_terminal(&["--quiet", "--color", "never"]);
    wait_for("a handler for interrupts", || handles_interrupt(child.id()));
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(interrupt(&mut child).code(), Some(130));

    let seen = all_of(screen);
    assert!(seen.is_empty() || seen == "redrive: interrupted\r\n", "{seen:?}");
}

#[test]
fn ctrl_c_ends_a_command_whose_output_is_blocked() {
    let root = tempfile::tempdir().unwrap();
    let ids: Vec<Vec<u8>> = (0..5000).map(|i| format!("id-{i}").into_bytes()).collect();
    let records: Vec<_> = ids.iter().map(|id| (&**id, Some(value(ONGOING)))).collect();
    let log = write_log(root.path(), 0, &batches(&records));
    let large = corpus::case("data-large-batch").data_dirs[0].join("big-0");
    for args in [
        vec!["list", "--format", "ndjson", &plain()],
        vec!["read", "--format", "ndjson", large.to_str().unwrap()],
        vec!["dump", "--transaction-log-decoder", "--files", log.to_str().unwrap()],
    ] {
        let mut child = command().args(&args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        wait_for("a handler for interrupts", || handles_interrupt(child.id()));
        assert_eq!(interrupt(&mut child).code(), Some(130), "{args:?}");
    }
}

#[test]
fn colours_appear_only_on_terminals_without_no_color() {
    let dir = plain();
    let on_terminal = |args: &[&str], no_color: Option<&str>| {
        let (slave, screen) = terminal();
        let mut command = command();
        command.args(args).env("TERM", "xterm").stdout(slave).stderr(Stdio::null());
        if let Some(value) = no_color {
            command.env("NO_COLOR", value);
        }
        let status = command.spawn().unwrap().wait().unwrap();
        assert!(status.success());
        // The command holds the terminal's other end until it is gone.
        drop(command);
        all_of(screen).contains('\x1b')
    };
    assert!(on_terminal(&["replay", &dir], None));
    assert!(on_terminal(&["replay", &dir], Some("")), "an empty NO_COLOR is ignored");
    assert!(!on_terminal(&["replay", &dir], Some("1")));
    assert!(!on_terminal(&["replay", "--color", "never", &dir], None));
    assert!(on_terminal(&["replay", "--color", "always", &dir], Some("1")));
    assert!(on_terminal(&["--help"], None));
    assert!(!on_terminal(&["--help"], Some("1")));

    let piped = |args: &[&str]| redrive(args).expect(0).stdout.contains(&0x1b);
    assert!(!piped(&["replay", &dir]));
    assert!(piped(&["replay", "--color", "always", &dir]));
}

#[test]
fn a_running_brokers_directory_is_reported_as_not_a_consistent_snapshot() {
    let root = tempfile::tempdir().unwrap();
    write_log(root.path(), 0, &states(&[("a", ONGOING)]));
    File::create(root.path().join(".lock")).unwrap();
    let dir = root.path().to_str().unwrap();
    for (choice, used) in [("pread", "pread"), ("mmap", "mmap")] {
        let document = redrive(["replay", "--format", "json", "--io", choice, dir]).expect(0).json();
        assert_eq!(document["moving"], false);
        assert_eq!(document["io"], json!(used));
    }

    let _lock = hold(root.path());
    let document = redrive(["replay", "--format", "json", dir]).expect(0).json();
    assert_eq!(document["moving"], true);
    assert_eq!(document["io"], "pread");
    redrive(["replay", dir]).expect(0).prints("not a consistent snapshot");

    redrive(["list", dir]).expect(0).warns("not a consistent snapshot");
    finish(command().args(["replay", "--io", "mmap", dir])).expect(3).warns("a running broker holds");
}

#[test]
fn a_segment_that_shrinks_under_a_read_is_named_and_exits_with_3() {
    let (_dir, root) = copy_of("data-large-batch");
    let args = ["read", "--format", "ndjson", root.to_str().unwrap(), "big-0"];
    let mut child = command().args(args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut output = child.stdout.take().unwrap();

    // The first bytes show that the read has begun. Every segment is then emptied under it.
    output.read_exact(&mut [0; 100]).unwrap();
    for log in files_in(&root.join("big-0"), "log") {
        File::options().write(true).open(log).unwrap().set_len(0).unwrap();
    }

    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    let output = child.wait_with_output().unwrap();
    let stderr_text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(3), "{stderr_text}");
    assert!(
        stderr_text.contains("/big-0/0")
            && stderr_text.contains(".log (SIGBUS)")
            && stderr_text.lines().count() == 1,
        "{stderr_text}"
    );
}

#[test]
fn the_io_mode_and_page_cache_state_are_reported() {
    let root = tempfile::tempdir().unwrap();
    write_log(root.path(), 0, &states(&[("a", ONGOING)]));
    let dir = root.path().to_str().unwrap();

    // A mapping fills the page cache even where reads and writes bypass it, as on ZFS.
    redrive(["replay", "--io", "mmap", dir]).expect(0);
    let document = redrive(["replay", "--format", "json", dir]).expect(0).json();
    let cache = document["cache"].as_str().unwrap();
    assert_eq!((cache, document["io"].as_str().unwrap()), ("warm", "mmap"));

    let text = redrive(["replay", "--io", "pread", dir]).expect(0);
    text.prints(&format!(" · page cache: {cache} · pread, 1 thread\n"));

    let run = redrive(["replay", "--format", "json", "--io", "uring", dir]);
    if run.code == Some(0) {
        assert_eq!(run.json()["io"], "uring");
    } else {
        let run = run.expect(3);
        assert!(run.stderr.contains("cannot use I/O mode uring") && run.stdout.is_empty(), "{}", run.stderr);
        assert!(!redrive_tests::kernel_probe::has_uring(), "the kernel allows io_uring: {}", run.stderr);
    }
}
