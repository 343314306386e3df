//! Sentences fit the terminal, and stay on one line in a pipe.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use nix::pty::{Winsize, openpty};
use redrive_tests::corpus;
use redrive_tests::scale::scratch_dir;

use crate::common::{command, redrive_in};
use crate::profile_causes::write_blocked_streams_log;

const COLUMNS: u16 = 72;

/// Both output streams on a terminal.
fn on_terminal(dir: &Path, args: &str) -> String {
    let pty = openpty(&Winsize { ws_row: 24, ws_col: COLUMNS, ws_xpixel: 0, ws_ypixel: 0 }, None).unwrap();
    let mut command = command();
    command.current_dir(dir).args(args.split(' ')).args(["--quiet", "--color=never"]);
    let mut child = command.stdout(pty.slave.try_clone().unwrap()).stderr(pty.slave).spawn().unwrap();

    // The command holds the terminal's other end until it is dropped.
    drop(command);
    let mut output = Vec::new();

    // Reading fails once the other end is closed.
    let _ = File::from(pty.master).read_to_end(&mut output);
    child.wait().unwrap();
    String::from_utf8(output).unwrap()
}

#[test]
fn sentences_are_wrapped_on_a_terminal_and_commands_are_not() {
    let dir = scratch_dir().unwrap();
    write_blocked_streams_log(dir.path());
    let hanging = &corpus::case("data-hanging").data_dirs[0];
    let transactions = &corpus::case("txn-state-v0").data_dirs[0];
    let torn = &corpus::case("unclean-torn-data").data_dirs[0];

    for (dir, args) in [
        (dir.path(), "profile . --details --runs=0 --max-window=1ms"),
        (dir.path(), "profile . --max-window=1ms"),
        (hanging, "find-hanging ."),
        (hanging, "verify ."),
        (hanging, "abort . hang-0 --start-offset 33 --dry-run"),
        (transactions, "compact . --dry-run"),
        (torn, "recover . --dry-run"),
        (dir.path(), "list missing-directory"),
    ] {
        let output = on_terminal(dir, args);

        // Commands, tables and long paths may exceed the width.
        let is_command = |line: &str| ["redrive ", "kafka-"].iter().any(|name| line.trim().starts_with(name));
        let is_table =
            |line: &str| line.trim().contains("  ") && !line.starts_with("error") || line.contains(" · ");
        let is_path = |line: &str| line.split_whitespace().count() <= 2;
        for line in output.lines().filter(|line| !is_command(line) && !is_table(line) && !is_path(line)) {
            assert!(line.chars().count() <= COLUMNS.into(), "{args}: {line}");
        }

        // Some sentence was wrapped, but no command.
        let piped = redrive_in(dir, args);
        assert!(
            output.lines().count() > piped.text().lines().count() + piped.stderr.lines().count(),
            "{args}"
        );

        for line in piped.text().lines().filter(|line| line.trim().starts_with("kafka-")) {
            assert!(output.contains(line), "{args}: {line}");
        }
    }
}
