//! Runs the commands of the README and the runbook as written.
//!
//! A page's `sh` blocks and the `$ ` lines of its `console` blocks run in order in one shell, next to a copy of
//! `tests/fixtures`. Each must exit with 0, or with N if it ends in `# exits N`. The `cargo` lines are run by `.ci`.

use redrive_tests::scale::scratch_dir;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Output};
use std::{env, fs, io};

fn commands(page: &str) -> Vec<String> {
    let (page, mut block, mut commands) = (page.replace("\\\n", ""), "", Vec::new());
    for line in page.lines().map(str::trim) {
        match (line.strip_prefix("```"), block) {
            (Some(language), _) => block = language,
            (None, "sh") => commands.push(line),
            (None, "console") => commands.extend(line.strip_prefix("$ ")),
            _ => {}
        }
    }
    commands.retain(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("cargo "));
    commands.into_iter().map(str::to_owned).collect()
}

fn run(commands: &[String], directory: &Path) -> Output {
    let mut script = "exec 2>&1; set -x\n".to_owned();
    for command in commands {
        let status = command.rsplit_once("# exits ").map_or("0", |(_, status)| status);
        script += &format!("{command}\n[ $? -eq {status} ] || exit 1\n");
    }
    let bin = Path::new(env!("CARGO_BIN_EXE_redrive")).parent().expect("a directory");
    Command::new("bash")
        .args(["-c", &script])
        .current_dir(directory)
        .env("PATH", format!("{}:{}", bin.display(), env::var("PATH").expect("PATH")))
        .env("TMPDIR", directory)
        .env("HOME", directory)
        .output()
        .expect("bash")
}

fn check(page: &str) {
    let text = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page)).expect(page);
    let commands = commands(&text);
    assert!(commands.iter().any(|command| command.starts_with("redrive ")), "{page}: {commands:?}");
    let scratch = scratch_dir().expect("a directory");
    let tests = scratch.path().join("tests");
    fs::create_dir(&tests).expect("a directory");
    let copy = Command::new("cp").arg("-r").arg(redrive_tests::corpus::fixtures()).arg(tests).status();
    assert!(copy.expect("cp").success());
    let output = run(&commands, scratch.path());
    assert!(output.status.success(), "{page}:\n{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn readme_commands_run() {
    check("README.md");
}

#[test]
fn runbook_commands_run() {
    if let Err(error) = Command::new("zstd").arg("--version").output() {
        let required = env::var("REDRIVE_REQUIRE").unwrap_or_default();
        assert!(!required.split(',').any(|name| name == "runbook"), "the runbook needs zstd: {error}");
        writeln!(io::stderr(), "skipped: the runbook needs zstd: {error}").expect("stderr");
        return;
    }
    check("docs/runbook.md");
}

#[test]
fn an_unexpected_exit_status_fails_the_page() {
    let scratch = scratch_dir().expect("a directory");
    for (page, passes) in [
        ("```console\n$ redrive \\\n  --nonsense  # exits 2\noutput\n```\ntext", true),
        ("```console\n$ redrive --nonsense\n$ true\n```", false),
        ("```sh\nredrive --version  # exits 1\n```", false),
    ] {
        assert_eq!(run(&commands(page), scratch.path()).status.success(), passes, "{page}");
    }
}
