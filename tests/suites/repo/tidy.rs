//! Repository rules that the compiler does not check, and the functions with which this suite reads the sources.
//!
//! The words that the tests search for are built from pieces, so that this file does not match itself.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use redrive::transaction_log::TransactionState;
use redrive_tests::rows;
use serde_json::Value;

const LINES_MAX: usize = 800;

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the repository")
}

/// The repository's files with one of these suffixes, except build output and fixtures other than case data.
pub(super) fn files(endings: &[&str]) -> Vec<(PathBuf, String)> {
    fn walk(dir: &Path, endings: &[&str], found: &mut Vec<(PathBuf, String)>) {
        for entry in fs::read_dir(dir).expect("a readable directory") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            if path.is_dir() {
                let is_ours = !matches!(&name[..], ".git" | "target" | "corpus" | "artifacts")
                    && (!dir.ends_with("fixtures") || name == "cases");
                // Hosted CI often keeps Cargo's downloads or vendored crates inside the checkout.
                let is_cargos =
                    ["CACHEDIR.TAG", ".cargo-checksum.json"].iter().any(|tag| path.join(tag).exists());
                if is_ours && !is_cargos && !path.is_symlink() {
                    walk(&path, endings, found);
                }
            } else if endings.iter().any(|ending| name.ends_with(ending)) {
                let text =
                    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
                found.push((path, text));
            }
        }
    }

    let mut found = Vec::new();
    walk(&root(), endings, &mut found);
    assert!(!found.is_empty());
    found
}

/// The lines of a Rust file that are code, numbered from 1.
pub(super) fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let code = |line: &'_ str| !line.trim_start().starts_with("//");
    text.lines().enumerate().filter(move |(_, line)| code(line)).map(|(n, line)| (n + 1, line))
}

/// Whether a line contains this whole word.
fn has_word(line: &str, word: &str) -> bool {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == '-');
    line.match_indices(word).any(|(at, _)| {
        !is_part(line[..at].chars().next_back()) && !is_part(line[at + word.len()..].chars().next())
    })
}

/// The module that a line declares, if it is in another file.
pub(super) fn declared_module(line: &str) -> Option<&str> {
    let (visibility, name) = line.split_once("mod ")?;
    name.strip_suffix(';').filter(|_| ["", "pub ", "pub(crate) ", "pub(super) "].contains(&visibility))
}

#[test]
fn no_file_is_too_long() {
    for (path, text) in files(&[".rs", ".java", ".sh", ".md"]) {
        let lines = text.lines().count();
        assert!(lines <= LINES_MAX, "{} has {lines} lines", path.display());
    }
}

/// The maximum distance from a block to its safety comment, in lines.
const SAFETY_LINES: usize = 14;

#[test]
fn unsafe_code_is_in_one_module_and_has_safety_comments() {
    let word = concat!("un", "safe");
    let machine = root().join("engine/src/sys/machine");
    let mut blocks = 0;
    for (path, text) in files(&[".rs"]) {
        let lines: Vec<&str> = text.lines().collect();
        for (line, code) in code(&text) {
            if !has_word(code, word) {
                continue;
            }
            assert!(path.starts_with(&machine), "{}:{line}: {code}", path.display());
            if code.contains(concat!("un", "safe {")) {
                let before = &lines[line.saturating_sub(SAFETY_LINES)..line];
                let is_justified = before.iter().any(|line| line.contains("// SAFETY:"));
                assert!(is_justified, "{}:{line}: no safety comment: {code}", path.display());
                blocks += 1;
            }
        }
    }
    assert!(blocks > 5, "{blocks} blocks found");
}

#[test]
fn every_crate_inherits_the_lint_that_denies_unsafe_code() {
    let lints = fs::read_to_string(root().join("Cargo.toml")).expect("Cargo.toml");
    let denial = concat!("un", "safe_code = \"deny\"");
    assert!(lints.contains(denial));
    for (path, text) in files(&["Cargo.toml"]) {
        let is_member = !text.contains("[workspace]");
        let has_lint = text.contains("[lints]\nworkspace = true") || text.contains(denial);
        assert!(!is_member || has_lint, "{}", path.display());
    }
}

/// The `dev` profile turns debug assertions off, so in a crate that it does not list, they would never run.
#[test]
fn a_crate_with_debug_assertions_has_them_turned_on() {
    // The macros, and the `cfg` condition.
    let uses = ["!", "_", "ions)", "ions,"].map(|ending| format!("debug_assert{ending}"));
    let profiles = fs::read_to_string(root().join("Cargo.toml")).expect("Cargo.toml");
    // This crate has no source in its own directory.
    assert!(profiles.contains("redrive-unit-tests.debug-assertions = true"));

    let mut files_with_assertions = 0;
    for (path, text) in files(&[".rs"]) {
        if !uses.iter().any(|word| text.contains(word)) {
            continue;
        }
        let read_manifest = |directory: &Path| fs::read_to_string(directory.join("Cargo.toml")).ok();
        let manifest = path.ancestors().find_map(read_manifest).expect("a manifest");
        let package = manifest.lines().find_map(|line| line.strip_prefix("name = ")).expect("a name");
        let setting = format!("{}.debug-assertions = true", package.trim_matches('"'));
        let is_turned_on = profiles.lines().any(|line| line == setting);
        assert!(is_turned_on, "{}: add `{setting}` to [profile.dev.package]", path.display());
        files_with_assertions += 1;
    }
    assert!(files_with_assertions > 5, "{files_with_assertions} files found");
}

#[test]
fn no_code_is_marked_as_unfinished() {
    let words = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
        concat!("unimpl", "emented!"),
        concat!("to", "do!("),
    ];
    for (path, text) in files(&[".rs", ".java", ".sh", ".toml", "run"]) {
        for (n, line) in text.lines().enumerate() {
            let location = || format!("{}:{}: {line}", path.display(), n + 1);
            assert!(!words.iter().any(|word| line.contains(word)), "{}", location());
        }
    }
}

#[test]
fn no_file_names_a_path_outside_the_repository() {
    let paths =
        [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("../sha", "red")];
    for (path, text) in files(&[".rs", ".java", ".sh", ".toml", ".md", ".json", "run"]) {
        for (n, line) in text.lines().enumerate() {
            let found = paths.iter().find(|path| line.contains(*path));
            assert!(found.is_none(), "{}:{}: {line}", path.display(), n + 1);
        }
    }
}

/// The text of a line between this prefix and this suffix.
fn between<'a>(line: &'a str, prefix: &str, suffix: &str) -> Option<&'a str> {
    line.strip_prefix(prefix)?.strip_suffix(suffix)
}

/// The files of the modules that a source file in `directory` declares.
fn module_files(directory: &Path, text: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut previous_line = "";
    for line in text.lines() {
        if let Some(module) = declared_module(line) {
            let mod_file = directory.join(module).join("mod.rs");
            files.push(match between(previous_line, "#[path = \"", "\"]") {
                Some(file) => directory.join(file).canonicalize().expect("a module"),
                None if mod_file.exists() => mod_file,
                None => directory.join(format!("{module}.rs")),
            });
        }
        previous_line = line;
    }
    files
}

/// Cargo does not discover `suites/`, and silently ignores a module that is not declared.
#[test]
fn every_suite_is_declared() {
    let dir = root().join("tests");
    let mut declared = BTreeSet::new();
    for package in [dir.clone(), dir.join("suites/broker")] {
        let manifest = fs::read_to_string(package.join("Cargo.toml")).expect("Cargo.toml");
        for entry in manifest.split("[[test]]\n").skip(1) {
            let path = entry.lines().find_map(|line| between(line, "path = \"", "\"")).expect("a path");
            declared.insert(package.join(path));
        }
    }

    let sources = files(&[".rs"]).into_iter().filter(|(path, _)| path.starts_with(dir.join("suites")));
    let mut found = BTreeSet::new();
    for (path, text) in sources {
        declared.extend(module_files(path.parent().expect("a directory"), &text));
        found.insert(path);
    }

    let undeclared: Vec<_> = found.difference(&declared).collect();
    assert!(undeclared.is_empty(), "no suite declares {undeclared:?}");
}

/// The cases of [`rows`] may use only declared keys. This keeps a misspelled key from being excused by declaring it.
#[test]
fn every_known_key_is_named_by_a_test() {
    let suites = root().join("tests/suites");
    let sources = files(&[".rs"]).into_iter().filter(|(path, _)| path.starts_with(&suites));
    let source: String = sources.map(|(_, text)| text).collect();
    // Tests take the names of states from the engine.
    let quoted: BTreeSet<&str> =
        source.split('"').chain(TransactionState::ALL.map(|state| state.name())).collect();

    for entry in fs::read_dir(root().join("tests/fixtures/cases/keys")).expect("the declared keys") {
        let path = entry.expect("an entry").path();
        let file = path.file_name().and_then(|name| name.to_str()).expect("a name");
        let paths: Value = serde_json::from_slice(&fs::read(&path).expect("a file")).expect("JSON");
        // Loading the cases checks them against the declared keys.
        rows::all(file);
        for (path, keys) in paths.as_object().expect("paths") {
            for key in keys.as_str().expect("keys").split_whitespace() {
                assert!(key == "*" || quoted.contains(key), "{file}: no test reads {path}{key}");
            }
        }
    }
}

/// The rustdoc can include only files of its own package, so the manual has a copy.
#[test]
fn the_manual_has_each_row_of_the_rustdocs_table_of_properties() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("a page");
    let rustdoc = read("engine/src/store/config/properties.md");
    let manual = read("docs/reference/store.md");

    let rows = Vec::from_iter(rustdoc.lines().filter(|line| line.starts_with("| `")));
    assert!(rows.len() > 10, "the table was not found");
    for row in rows {
        assert!(manual.contains(row), "docs/reference/store.md lacks {row}");
    }
}
