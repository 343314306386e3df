//! The scan serves both coordinators and the tables, so it must not depend on one kind of log.

use super::tidy::{code, files, root};

/// The modules that parse the records of one kind of log. They are lower layers, so the layering test allows them.
const RECORD_FORMATS: [&str; 3] = ["transaction_log", "offsets_log", "state_record"];

#[test]
fn the_scan_uses_no_module_of_one_kind_of_log() {
    let scan = root().join("engine/src/replay/scan");
    let mut sources = files(&[".rs"]);
    sources.retain(|(file, _)| file.starts_with(&scan));
    assert!(!sources.is_empty(), "{} has no files", scan.display());

    for (path, text) in sources {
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
