//! Runs the commands of the README and the operator's guide as written, and checks the manual's links.
//!
//! A page's `sh` blocks and the `$ ` lines of its `console` blocks run in order in one shell, next to a copy of
//! `tests/fixtures`. Each must exit with 0, or with N if it ends in `# exits N`. The `cargo` lines are run by `.ci`.
//! Commands in `text` blocks need a broker, so only their flags are checked here.
//!
//! The guide's commands name a broker's directory, [`LOG_DIR`]. A sample directory takes its place: `kafka-logs`, or the one
//! that the page last named in a line `<!-- sample: NAME -->`.

use crate::common::write_file;
use redrive_tests::files::files_in;
use redrive_tests::scale::scratch_dir;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::{env, fs};

const LOG_DIR: &str = "/var/lib/kafka/data";

/// Commands that create the sample directories from files that Kafka wrote.
const UNPACK_SAMPLES: [&str; 6] = [
    "cp -r tests/fixtures/txn-state-50 kafka-logs",
    "tar -xf tests/fixtures/offsets.tar.zst && mv offsets-4.4/data groups",
    "tar -xf tests/fixtures/corpus.tar.zst ./data-{hanging,compacted-0-before}/data ./unclean-torn-data/data",
    "mv data-hanging/data stuck",
    "mv data-compacted-0-before/data topics",
    "mv unclean-torn-data/data crashed && mkdir crashed/lost+found",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(page: &Path) -> String {
    fs::read_to_string(page).unwrap_or_else(|error| panic!("{}: {error}", page.display()))
}

/// The pages of a directory, by name.
fn pages(directory: &str) -> Vec<PathBuf> {
    let pages = files_in(&root().join(directory), "md");
    assert!(!pages.is_empty(), "{directory} has no pages");
    pages
}

fn manual() -> impl Iterator<Item = PathBuf> {
    let directories = [
        ".",
        "docs",
        "docs/operating",
        "docs/embedding",
        "docs/reference",
        "docs/design",
        "tests",
        "bench-harness",
    ];
    directories.into_iter().flat_map(pages)
}

/// The commands of a page, with the sample directories filled in.
fn commands(page: &str) -> Vec<String> {
    let mut block = "";
    let mut sample = "kafka-logs";
    let mut commands = Vec::new();
    let page = page.replace("\\\n", "");
    for line in page.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix("<!-- sample: ") {
            sample = name.trim_end_matches(" -->");
        }
        let line = match (line.strip_prefix("```"), block) {
            (Some(language), _) => {
                block = language;
                continue;
            }
            (None, "sh") => Some(line),
            (None, "console") => line.strip_prefix("$ "),
            _ => None,
        };
        commands.extend(line.map(|command| command.replace(LOG_DIR, sample)));
    }
    commands.retain(|line| !line.is_empty() && !line.starts_with('#') && !line.starts_with("cargo "));
    commands
}

/// Runs the commands in one shell, which fails at the first unexpected exit status.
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

/// Runs `setup` and then the commands of the pages, next to a copy of the fixtures.
fn check(setup: &[&str], pages: &[PathBuf]) {
    let setup = setup.iter().map(|command| (*command).to_owned());
    let commands: Vec<_> = setup.chain(pages.iter().flat_map(|page| commands(&read(page)))).collect();
    assert!(commands.iter().any(|command| command.starts_with("redrive ")), "{commands:?}");

    let scratch = scratch_dir().expect("a directory");
    let tests = scratch.path().join("tests");
    fs::create_dir(&tests).expect("a directory");
    let copy = Command::new("cp").arg("-r").arg(redrive_tests::corpus::fixtures()).arg(tests).status();
    assert!(copy.expect("cp").success());

    let output = run(&commands, scratch.path());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn readme_commands_run() {
    check(&[], &[root().join("README.md")]);
}

#[test]
#[ignore = "needs zstd; run by .ci/run external"]
fn the_commands_of_the_operators_guide_run() {
    Command::new("zstd").arg("--version").output().expect("this test needs zstd");
    check(&UNPACK_SAMPLES, &pages("docs/operating"));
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

#[test]
fn every_flag_in_an_example_is_in_the_help_of_its_command() {
    let mut helps = HashMap::new();
    for page in manual() {
        for line in commands(&read(&page).replace("```text", "```sh")) {
            let Some(line) = line.trim_start_matches("$ ").strip_prefix("redrive ") else { continue };
            // A pipe or a quote starts another program's arguments.
            let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['|', '\'']));
            let name = words.next().expect("a command");
            let help = helps.entry(name.to_owned()).or_insert_with(|| help(name));
            for flag in words.filter(|word| word.starts_with("--")) {
                let is_known = help.split([' ', '\n', ',', '[', ']']).any(|word| word == flag);
                assert!(is_known, "{}: {name} has no {flag}", page.display());
            }
        }
    }
    assert!(helps.contains_key("probe"), "the text blocks were not read");
}

fn help(command: &str) -> String {
    let output =
        Command::new(env!("CARGO_BIN_EXE_redrive")).args([command, "--help"]).output().expect("redrive");
    assert!(output.status.success(), "there is no command {command}");
    String::from_utf8(output.stdout).expect("UTF-8")
}

#[test]
fn every_page_with_rust_code_is_a_doctest() {
    let doctests = read(&root().join("tests/support/lib.rs"));
    for page in manual().filter(|page| read(page).contains("```rust")) {
        let name = page.strip_prefix(root()).expect("a page of the repository").display();
        assert!(doctests.contains(&format!("../{name}")), "add {name} to tests/support/lib.rs");
    }
}

/// The lines outside code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    page.split("```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let mut anchor = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
    anchor
}

fn resolves(page: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    let is_named = |line: &str| line.starts_with('#') && anchor(line) == fragment;
    target.exists() && (fragment.is_empty() || prose(&read(&target)).any(is_named))
}

fn broken_links(page: &Path) -> Vec<String> {
    prose(&read(page))
        .flat_map(|line| line.split("](").skip(1))
        .filter_map(|rest| rest.split(')').next())
        .filter(|link| !link.contains("://") && !resolves(page, link))
        .map(str::to_owned)
        .collect()
}

#[test]
fn every_link_and_anchor_resolves() {
    for page in manual() {
        let broken = broken_links(&page);
        assert!(broken.is_empty(), "{}: {broken:?}", page.display());
    }
}

#[test]
fn a_link_to_a_missing_file_or_heading_is_broken() {
    let scratch = scratch_dir().expect("a directory");
    let page = scratch.path().join("a.md");
    let text = "# `read --latest`\n```sh\n# comment\n```\n[1](a.md#read---latest) [2](b.md) [3](#comment)";
    write_file(&page, text);
    assert_eq!(broken_links(&page), ["b.md", "#comment"]);
}
