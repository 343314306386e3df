//! The syncs of many partitions overlap, on more threads than those that recover logs.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use redrive::testing::{CrashStorage, Operation};
use redrive::{StoreOptions, TopicConfig};

use super::hooked::hooked;
use super::image::kill;
use super::support::{DIR, Outcome, clock, commit, quiet};

const PARTITIONS: i32 = 12;

/// Holds back the first syncs of certain files, until one is waiting for each partition.
#[derive(Default)]
struct Meeting {
    /// The number of syncs that have arrived, and whether one has given up on the others.
    state: Mutex<(i32, bool)>,
    has_grown: Condvar,
}

impl Meeting {
    /// Options with two recovery threads, for which the files of `orders` that end in `suffix` meet here.
    fn options(self: &Arc<Self>, disk: &CrashStorage, suffix: &'static str) -> StoreOptions {
        let meeting = Arc::clone(self);
        let hook = move |call, path: &Path| {
            let path = path.to_string_lossy();
            if call == "sync_data" && path.contains("orders-") && path.ends_with(suffix) {
                meeting.arrive();
            }
            Ok(())
        };
        hooked(disk, hook).clock(clock()).set("num.recovery.threads.per.data.dir", 2)
    }

    fn arrive(&self) {
        let mut state = self.state.lock().expect("no panic");
        state.0 += 1;
        self.has_grown.notify_all();

        let is_waiting = |(arrived, has_given_up): &mut (i32, bool)| *arrived < PARTITIONS && !*has_given_up;
        let waited = self.has_grown.wait_timeout_while(state, Duration::from_secs(30), is_waiting);
        let (mut state, wait) = waited.expect("no panic");
        state.1 |= wait.timed_out();
    }

    fn have_all_met(&self) -> bool {
        let (arrived, has_given_up) = *self.state.lock().expect("no panic");
        arrived >= PARTITIONS && !has_given_up
    }
}

#[test]
fn a_new_topic_syncs_its_partitions_at_once() -> Outcome {
    let meeting = Arc::new(Meeting::default());
    let store = meeting.options(&CrashStorage::new(0), "partition.metadata.tmp").open(DIR)?;
    store.topic("orders", TopicConfig::partitions(PARTITIONS))?;
    assert!(meeting.have_all_met());
    Ok(())
}

#[test]
fn the_partitions_of_a_new_topic_share_the_syncs_of_the_log_directory() -> Outcome {
    let syncs = |partitions| -> Outcome<usize> {
        let disk = CrashStorage::new(0);
        let store = quiet(&disk).open(DIR)?;
        let before = disk.operations();
        store.topic("orders", TopicConfig::partitions(partitions))?;
        Ok(disk.trace()[before..].iter().filter(|one| **one == Operation::SyncDirectory(DIR.into())).count())
    };
    assert_eq!(syncs(PARTITIONS)?, syncs(1)?);
    Ok(())
}

#[test]
fn a_close_syncs_all_partitions_at_once() -> Outcome {
    for suffix in [".log", ".timeindex"] {
        let meeting = Arc::new(Meeting::default());
        let store = meeting.options(&CrashStorage::new(0), suffix).open(DIR)?;
        commit(&store.producer("p")?, &store.topic("orders", TopicConfig::partitions(PARTITIONS))?, "value")?;
        store.close()?;
        assert!(meeting.have_all_met(), "{suffix}");
    }
    Ok(())
}

#[test]
fn an_open_after_a_kill_syncs_all_partitions_at_once() -> Outcome {
    let disk = CrashStorage::new(0);
    let store = quiet(&disk).open(DIR)?;
    commit(&store.producer("p")?, &store.topic("orders", TopicConfig::partitions(PARTITIONS))?, "value")?;
    kill(&disk, &store);

    let meeting = Arc::new(Meeting::default());
    let _store = meeting.options(&disk, ".log").open(DIR)?;
    assert!(meeting.have_all_met());
    Ok(())
}
