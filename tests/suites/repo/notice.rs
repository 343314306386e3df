//! NOTICE names every crate that is linked into the command or the library, with its version and licence, which must be one
//! that is allowed.
//!
//! After a change of `Cargo.lock`: `REDRIVE_WRITE_NOTICE=1 cargo test -p redrive-tests --test repo notice::`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

const HEAD: &str = "redrive
Licensed under the Apache License, Version 2.0; see LICENSE.

Apache Kafka is a trademark of the Apache Software Foundation. This project is not part of it and contains none of its
code. The log directories under tests/fixtures were made by running Apache Kafka.

The following crates are linked into the library or the programs. Their licence texts are in their sources, as published
in the registry of Rust crates.

";

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Licences under which a crate may be linked.
const ALLOWED: [&str; 10] = [
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Unlicense",
    "Zlib",
];

/// Whether a licence expression gives a choice that is allowed, in each of its parts.
fn is_allowed(licence: &str) -> bool {
    let licence = licence.replace(['(', ')'], "").replace('/', " OR ");
    licence.split(" AND ").all(|part| part.split(" OR ").any(|choice| ALLOWED.contains(&choice.trim())))
}

const PUBLISHED_PACKAGES: [&str; 3] = ["redrive", "redrive-tools", "redrive-server"];

fn cargo_metadata() -> Value {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--locked"])
        .args(["--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(&root)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON")
}

fn by_id(list: &Value) -> BTreeMap<&str, &Value> {
    list.as_array().expect("a list").iter().map(|item| (text(&item["id"]), item)).collect()
}

/// The crates from outside the workspace that the published packages depend on, directly or not.
fn linked_crates(metadata: &Value) -> Vec<&Value> {
    let packages = by_id(&metadata["packages"]);
    let nodes = by_id(&metadata["resolve"]["nodes"]);

    let is_published = |id: &&str| PUBLISHED_PACKAGES.contains(&text(&packages[id]["name"]));
    let mut to_visit: Vec<&str> = packages.keys().copied().filter(is_published).collect();
    let mut seen = BTreeSet::new();
    while let Some(id) = to_visit.pop() {
        if !seen.insert(id) {
            continue;
        }
        for dependency in nodes[id]["deps"].as_array().expect("deps") {
            let kinds = dependency["dep_kinds"].as_array().expect("dep_kinds");
            // A normal dependency has no kind. Build and test dependencies are not linked.
            if kinds.iter().any(|kind| kind["kind"].is_null()) {
                to_visit.push(text(&dependency["pkg"]));
            }
        }
    }

    // The workspace's own packages have no source.
    seen.iter().map(|id| packages[id]).filter(|package| !package["source"].is_null()).collect()
}

/// A crate's line in NOTICE. Panics if its licence or its source is not allowed.
fn credit_line(package: &Value) -> String {
    let name = text(&package["name"]);
    let version = text(&package["version"]);
    let licence = text(&package["license"]);
    assert!(is_allowed(licence), "{name} is under {licence}");
    assert!(text(&package["source"]).starts_with("registry+"), "{name} comes from elsewhere");

    let authors = package["authors"].as_array().into_iter().flatten().map(text);
    // Addresses are not needed to give credit.
    let authors: Vec<&str> =
        authors.map(|author| author.split('<').next().unwrap_or_default().trim()).collect();
    let by = if authors.is_empty() { String::new() } else { format!("; {}", authors.join(", ")) };
    format!("- {name} {version}: {licence}{by}\n")
}

/// The text that NOTICE must have.
fn notice() -> String {
    let metadata = cargo_metadata();
    let sorted_lines: BTreeSet<String> = linked_crates(&metadata).into_iter().map(credit_line).collect();
    format!("{HEAD}{}", String::from_iter(sorted_lines))
}

#[test]
fn the_notice_lists_every_linked_crate() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../NOTICE");
    let expected = notice();
    if std::env::var_os("REDRIVE_WRITE_NOTICE").is_some() {
        std::fs::write(&path, &expected).expect("NOTICE can be written");
    }

    let found = std::fs::read_to_string(&path).expect("NOTICE can be read");
    assert!(
        found == expected,
        "NOTICE is not up to date; rewrite it with REDRIVE_WRITE_NOTICE=1. It should be:\n{expected}"
    );
}

#[test]
fn a_licence_is_allowed_if_it_leaves_a_choice() {
    for licence in ["MIT", "MIT/Apache-2.0", "(MIT OR GPL-3.0) AND Unicode-3.0"] {
        assert!(is_allowed(licence), "{licence}");
    }
    for licence in ["", "GPL-3.0", "MIT AND GPL-3.0", "(GPL-3.0 OR AGPL-3.0) AND MIT"] {
        assert!(!is_allowed(licence), "{licence}");
    }
}
