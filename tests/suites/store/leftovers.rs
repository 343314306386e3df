//! The large files that a store holds open while it starts. The simulation's disk has none.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redrive::internals::vary_thresholds;
use redrive::io::FileSystem;
use redrive::{Store, TopicConfig};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::isolation::ran_in_child;
use redrive_tests::scale::scratch_dir;

use super::support::{Outcome, eventually, open_files, values_of};

/// Creates `leftover`, and opens the store so that it holds that file. By default a store does so only with gigabytes of
/// free disk space, so this tries other thresholds if necessary.
fn open_holding(directory: &Path, leftover: &Path) -> Outcome<Store> {
    static WAS_OPENED: AtomicBool = AtomicBool::new(false);
    let watched = leftover.to_owned();
    let storage = hooked(Arc::new(FileSystem), move |call, path| {
        WAS_OPENED.fetch_or(call == "open" && path == watched, Ordering::Relaxed);
        Ok(())
    });

    for seed in 0..20 {
        vary_thresholds(seed);
        File::create(leftover)?.set_len(8 << 20)?;
        let store = Store::options().storage(Arc::clone(&storage)).open(directory)?;
        if WAS_OPENED.load(Ordering::Relaxed) {
            return Ok(store);
        }
        store.close()?;
    }
    Err("the store has never held the file".into())
}

#[test]
fn the_space_of_a_large_deleted_segment_is_freed_while_the_store_runs() -> Outcome {
    if ran_in_child() {
        return Ok(());
    }

    let dir = scratch_dir()?;
    let store = Store::open(&dir)?;
    store.topic("orders", TopicConfig::partitions(1))?.append(0, "key", "kept")?;
    store.close()?;

    let leftover = dir.path().canonicalize()?.join("orders-0/00000000000000000000.log.deleted");
    let store = open_holding(dir.path(), &leftover)?;
    assert!(!leftover.exists());

    let is_leftover = |file: &PathBuf| file.to_string_lossy().starts_with(&*leftover.to_string_lossy());
    eventually(|| !open_files().iter().any(is_leftover));
    assert_eq!(values_of(&store, "orders", 0)?, ["kept"]);
    Ok(())
}
