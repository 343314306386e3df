//! The large files that a store holds open while it starts. The simulation's disk has none.

use std::fs::{self, File};

use redrive::{Store, TopicConfig};
use redrive_tests::scale::scratch_dir;

use super::support::{Outcome, eventually, values};

#[test]
fn the_space_of_a_large_deleted_segment_is_freed_while_the_store_runs() -> Outcome {
    let dir = scratch_dir()?;
    let store = Store::open(&dir)?;
    store.topic("orders", TopicConfig::partitions(1))?.append(0, "key", "kept")?;
    store.close()?;
    let leftover = dir.path().canonicalize()?.join("orders-0/00000000000000000000.log.deleted");
    File::create(&leftover)?.set_len(8 << 20)?;

    let store = Store::open(&dir)?;
    assert!(!leftover.exists());
    eventually(|| {
        let descriptors = fs::read_dir("/proc/self/fd").expect("procfs").flatten();
        let mut files = descriptors.filter_map(|descriptor| descriptor.path().read_link().ok());
        !files.any(|file| file.to_string_lossy().starts_with(&*leftover.to_string_lossy()))
    });
    assert_eq!(values(&store.get_topic("orders").ok_or("no topic")?, 0), ["kept"]);
    Ok(())
}
