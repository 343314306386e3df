//! The scan serves every kind of log, so it must not depend on any.

use super::tidy::{files, root};

/// The modules of `replay` that the scan may name.
const SHARED: [&str; 4] = ["pieces", "scan", "stats", "threads"];
/// The modules that parse the records of one kind of log.
const RECORD_FORMATS: [&str; 3] = ["transaction_log", "offsets_log", "state_record"];

fn depends_on_a_kind(line: &str) -> bool {
    let in_replay = ["replay::", "super::super::"].into_iter().flat_map(|path| line.split(path).skip(1));
    let mut others = in_replay.filter(|rest| !SHARED.iter().any(|module| rest.starts_with(module)));
    others.next().is_some() || RECORD_FORMATS.iter().any(|module| line.contains(module))
}

#[test]
fn the_scan_uses_no_module_of_one_kind_of_log() {
    let scan = root().join("engine/src/replay/scan");
    let sources: Vec<_> = files(&[".rs"]).into_iter().filter(|(path, _)| path.starts_with(&scan)).collect();
    assert!(sources.len() > 10, "{} files", sources.len());
    for (path, text) in sources {
        // In `mod.rs`, the parent is `replay`.
        let text = if path.ends_with("mod.rs") { text.replace("super::", "replay::") } else { text };
        for (number, line) in
            text.lines().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//"))
        {
            assert!(!depends_on_a_kind(line), "{}:{}: {line}", path.display(), number + 1);
        }
    }
    assert!(depends_on_a_kind("use crate::replay::index::Index;"));
    assert!(depends_on_a_kind("use super::super::offsets::OffsetMap;"));
    assert!(depends_on_a_kind("crate::transaction_log::Key::parse(key)"));
}
