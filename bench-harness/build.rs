//! Records the commit that the harness is built from, in the variable `REDRIVE_BENCH_COMMIT`.
//!
//! Cargo compiles the whole package again whenever this script runs. So the script watches the sources, and not the
//! repository's head. After a commit that changes no source, the harness still names the commit of its build.

use std::env;
use std::path::Path;
use std::process::Command;

/// The directories of the harness and of the repository's packages that it links.
pub(crate) const PACKAGES: [&str; 9] = [
    "bench-harness",
    "engine",
    "tests/kafka",
    "tests/naive",
    "tools",
    "tools/features",
    "tools/security",
    "tools/server",
    "tools/wire",
];

fn main() {
    // A build script runs in the directory of its package.
    let repository = Path::new("..");
    let commit = commit_of(repository).unwrap_or_default();
    println!("cargo::rustc-env=REDRIVE_BENCH_COMMIT={commit}");

    let mut watched = sources();
    // Committing the modified sources touches none of them, but figures measured afterwards should name that commit.
    // Only an optimised build gives figures, so only it is worth compiling again.
    let is_optimised = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    if is_optimised && commit.ends_with('+') {
        watched.extend(git(repository, &["rev-parse", "--git-path", "logs/HEAD"]));
    }
    for path in watched {
        println!("cargo::rerun-if-changed={}", repository.join(path).display());
    }
}

/// Returns the files and directories that the harness is built from, relative to the repository.
pub(crate) fn sources() -> Vec<String> {
    let mut sources = vec!["Cargo.toml".to_owned(), "Cargo.lock".to_owned()];
    for package in PACKAGES {
        sources.push(format!("{package}/Cargo.toml"));
        sources.push(format!("{package}/src"));
    }
    sources
}

/// Returns the repository's commit, with `+` if the [`sources`] differ from it, or `None` if git cannot tell.
pub(crate) fn commit_of(repository: &Path) -> Option<String> {
    // An unpacked archive may be inside another repository, whose commit git would report.
    if !repository.join(".git").exists() {
        return None;
    }
    let head = git(repository, &["rev-parse", "HEAD"])?;

    let sources = sources();
    let mut status = vec!["--no-optional-locks", "status", "--porcelain", "--"];
    status.extend(sources.iter().map(String::as_str));
    let changes = git(repository, &status)?;
    Some(if changes.is_empty() { head } else { head + "+" })
}

/// Returns the trimmed output of git, or `None` if it is missing or fails.
pub(crate) fn git(repository: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(repository).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
