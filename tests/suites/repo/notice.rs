//! NOTICE names every crate that is linked into the command or the library, with its version and licence, which must be one
//! that is allowed.
//!
//! After a change of `Cargo.lock`: `REDRIVE_WRITE_NOTICE=1 cargo test -p redrive-tests --test repo notice::`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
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

/// `name version`, licence and authors of every crate below the published packages, build and test dependencies aside.
fn notice() -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--locked"])
        .args(["--filter-platform", "x86_64-unknown-linux-gnu"])
        .current_dir(&root)
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON");
    let packages: BTreeMap<&str, &Value> =
        metadata["packages"].as_array().expect("packages").iter().map(|p| (text(&p["id"]), p)).collect();
    let nodes: BTreeMap<&str, &Value> =
        metadata["resolve"]["nodes"].as_array().expect("nodes").iter().map(|n| (text(&n["id"]), n)).collect();
    let mut open: Vec<&str> = packages
        .iter()
        .filter(|(_, package)| {
            ["redrive", "redrive-tools", "redrive-server"].contains(&text(&package["name"]))
        })
        .map(|(id, _)| *id)
        .collect();
    let mut seen = BTreeSet::new();
    while let Some(id) = open.pop() {
        if !seen.insert(id) {
            continue;
        }
        for dependency in nodes[id]["deps"].as_array().expect("deps") {
            let kinds = dependency["dep_kinds"].as_array().expect("dep_kinds");
            if kinds.iter().any(|kind| kind["kind"].is_null()) {
                open.push(text(&dependency["pkg"]));
            }
        }
    }
    let mut lines = BTreeSet::new();
    for package in seen.iter().map(|id| packages[id]).filter(|package| !package["source"].is_null()) {
        let (name, licence) = (text(&package["name"]), text(&package["license"]));
        assert!(is_allowed(licence), "{name} is under {licence}");
        assert!(text(&package["source"]).starts_with("registry+"), "{name} comes from elsewhere");
        let authors: Vec<&str> = package["authors"].as_array().into_iter().flatten().map(text).collect();
        // Addresses are not needed to give credit.
        let authors: Vec<&str> =
            authors.iter().map(|author| author.split('<').next().unwrap_or_default().trim()).collect();
        let by = if authors.is_empty() { String::new() } else { format!("; {}", authors.join(", ")) };
        lines.insert(format!(
            "- {} {}: {}{by}",
            text(&package["name"]),
            text(&package["version"]),
            text(&package["license"])
        ));
    }
    lines.into_iter().fold(HEAD.to_owned(), |mut notice, line| {
        // Writing to a string cannot fail.
        let _ = writeln!(notice, "{line}");
        notice
    })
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
