//! The help of every command, and logging.

use crate::answers::command_names;
use crate::common::{ONGOING, command, finish, redrive, states, write_log};

#[test]
fn every_help_has_examples_and_the_short_one_fits_a_screen() {
    const SCREEN_COLUMNS: usize = 100;
    const SCREEN_ROWS: usize = 40;

    let names = command_names();

    // `None` is the top-level help, whose first example is `replay`.
    for name in names.iter().map(|name| Some(name.as_str())).chain([None]) {
        let help = |flag| {
            finish(command().args(name).arg(flag).env("COLUMNS", SCREEN_COLUMNS.to_string())).expect(0)
        };
        let short = help("-h");
        let long = help("--help");
        let short = short.text();
        let example = format!("Examples:\n  redrive {}", name.unwrap_or("replay"));
        assert!(short.contains(&example) && long.text().contains(&example), "{short}");

        let rows: usize =
            short.lines().map(|line| line.chars().count().div_ceil(SCREEN_COLUMNS).max(1)).sum();
        // `offsets` has too many options for one screen.
        let rows_max = if name == Some("offsets") { SCREEN_ROWS + 2 } else { SCREEN_ROWS };
        assert!(rows <= rows_max, "{rows} rows:\n{short}");
    }
}

#[test]
fn logging_is_off_until_requested() {
    let root = tempfile::tempdir().unwrap();
    write_log(root.path(), 0, &states(&[("a", ONGOING)]));
    let plain = redrive(["list", root.path().to_str().unwrap()]).expect(0);
    let log = |args: &[&str], filter| {
        let run = finish(command().args(args).arg(root.path()).env("RUST_LOG", filter)).expect(0);
        assert_eq!(run.stdout, plain.stdout);
        assert!(!run.stderr.contains("[0m"), "colour codes in {}", run.stderr);
        run.stderr
    };

    let event = "resolved the input paths";
    assert_eq!(log(&["list"], ""), "");
    assert_eq!(log(&["list"], "another_crate=trace"), "");
    assert!(!log(&["list", "-v"], "").contains(event));
    assert!(log(&["-vv", "list"], "").contains(event));
    assert!(log(&["list"], "redrive_tools::input=debug").contains(event));
    assert!(log(&["list"], "redrive=loud").contains("ignoring RUST_LOG"));
}
