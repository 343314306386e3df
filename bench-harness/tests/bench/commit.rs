//! Tests of the commit that the build script records.

#[expect(dead_code, reason = "only cargo calls the script's main function")]
#[path = "../../build.rs"]
mod build_script;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use build_script::{PACKAGES, commit_of, git, sources};
use redrive_bench::suite::Results;

use super::{in_harness, scratch_dir, text};

#[test]
fn a_run_without_git_records_the_commit_of_the_build() {
    let dir = scratch_dir();
    let output = Command::new(env!("CARGO_BIN_EXE_bench"))
        .args(["all", "--smoke", "--only=append", "--out=out", "--data=data"])
        .current_dir(&dir)
        .env("PATH", dir.path())
        .output()
        .expect("bench starts");
    assert!(output.status.success(), "{}", text(&output.stderr));

    let results = Results::read(&dir.path().join("out/append.json")).expect("a result");
    assert_eq!(results.machine.commit, env!("REDRIVE_BENCH_COMMIT"));
}

#[test]
fn the_watched_sources_exist_and_cover_every_linked_package() {
    // Cargo would run the script on every build if a watched path were missing.
    let repository = PathBuf::from(in_harness(".."));
    for source in sources() {
        assert!(repository.join(&source).exists(), "{source}");
    }

    let manifests = PACKAGES.map(|package| manifest_of(&repository.join(package)));
    let names = manifests.each_ref().map(|manifest| manifest["package"]["name"].as_str().expect("a name"));
    let dependencies = manifests.iter().filter_map(|manifest| manifest.get("dependencies")?.as_table());
    for name in dependencies.flat_map(toml::Table::keys).filter(|name| name.starts_with("redrive")) {
        assert!(names.contains(&name.as_str()), "add the directory of {name} to build.rs");
    }
}

fn manifest_of(package: &Path) -> toml::Table {
    toml::from_str(&fs::read_to_string(package.join("Cargo.toml")).expect("a manifest")).expect("TOML")
}

#[test]
#[ignore = "needs git; run by .ci/run external"]
fn only_a_modified_source_marks_the_commit_and_an_archive_has_none() {
    let dir = scratch_dir();
    let repository = dir.path();
    fs::write(repository.join("Cargo.toml"), "").expect("a source");
    assert_eq!(commit_of(repository), None);

    let run = |arguments: &[&str]| git(repository, arguments).expect("git succeeds");
    run(&["init"]);
    run(&["add", "."]);
    run(&["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--message=First"]);
    let head = run(&["rev-parse", "HEAD"]);

    fs::write(repository.join("README.md"), "new").expect("a page");
    assert_eq!(commit_of(repository), Some(head.clone()));

    fs::write(repository.join("Cargo.toml"), "# changed").expect("a source");
    assert_eq!(commit_of(repository), Some(head + "+"));

    let archive = repository.join("unpacked");
    fs::create_dir(&archive).expect("a directory");
    assert_eq!(commit_of(&archive), None);
}
