//! Rules for the modules that a replay shares with tables and the store.

use std::path::PathBuf;

use super::tidy::{code, files, root};

/// The modules that parse the records of one kind of log. They are lower layers, so the layering test allows them.
const RECORD_FORMATS: [&str; 3] = ["transaction_log", "offsets_log", "state_record"];

/// The engine's source files at or below these paths.
fn sources_in(paths: &[&str]) -> Vec<(PathBuf, String)> {
    let source = root().join("engine/src");
    let mut sources = files(&[".rs"]);
    sources.retain(|(file, _)| paths.iter().any(|path| file.starts_with(source.join(path))));
    assert!(sources.len() >= paths.len(), "{} files found in {paths:?}", sources.len());
    sources
}

#[test]
fn the_scan_uses_no_module_of_one_kind_of_log() {
    for (path, text) in sources_in(&["scan"]) {
        // The public statistics have a count for each transaction state, which the scan leaves at zero.
        if path.ends_with("scan/stats.rs") {
            continue;
        }
        for (number, line) in code(&text) {
            let format = RECORD_FORMATS.iter().find(|module| line.contains(**module));
            assert_eq!(format, None, "{}:{number}: {line}", path.display());
        }
    }
}

/// A filter such as `RUST_LOG=redrive::replay` selects everything that a load logs.
#[test]
fn the_shared_modules_log_under_the_target_of_replay() {
    let mut calls = 0;
    for (path, text) in sources_in(&["scan", "key_index", "table", "pieces.rs"]) {
        for name in ["_span!(", "trace!(", "debug!(", "info!(", "warn!(", "error!("] {
            for arguments in text.split(name).skip(1) {
                let has_target = arguments.trim_start().starts_with("target: \"redrive::replay::");
                assert!(has_target, "{}: a call of {name}) has no such target", path.display());
                calls += 1;
            }
        }
    }
    assert!(calls > 10, "{calls} calls found");
}
