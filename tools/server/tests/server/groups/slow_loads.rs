//! A storage that keeps the group coordinator in its load for as long as a test wants.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use redrive::Store;
use redrive::io::FileSystem;
use redrive::store::StoreOptions;
use redrive_tests::harness::hooked::hooked;

use crate::harness::eventually;

/// The calls with which a load reads an open file.
const READS: [&str; 5] = ["size", "read_at", "map", "modified_ms", "region"];
/// The threads that load `__consumer_offsets`. A leader uses the first. The second loads it for a follower, which a
/// restarted server is until its election.
const LOADING_THREADS: [&str; 2] = ["redrive-offsets", "redrive-merge"];

/// The file system, on which the threads that load `__consumer_offsets` can be made to wait.
#[derive(Clone, Debug, Default)]
pub(super) struct SlowLoads {
    is_blocked: Arc<AtomicBool>,
}

/// Lets the load continue when it is dropped, also after a failed assertion.
pub(super) struct Blocked<'a>(&'a SlowLoads);

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.is_blocked.store(false, SeqCst);
    }
}

impl SlowLoads {
    pub(super) fn options(&self) -> StoreOptions {
        let disk = self.clone();
        let storage = hooked(Arc::new(FileSystem), move |call, _| {
            if READS.contains(&call) {
                disk.wait();
            }
            Ok(())
        });

        let store = Store::options().storage(storage);
        store.set("redrive.hold.max.ms", 50).set("transaction.state.log.num.partitions", 1)
    }

    pub(super) fn block(&self) -> Blocked<'_> {
        self.is_blocked.store(true, SeqCst);
        Blocked(self)
    }

    /// Only the loading threads wait, so the server still starts and answers.
    fn wait(&self) {
        if thread::current().name().is_some_and(|name| LOADING_THREADS.contains(&name)) {
            eventually("the end of the load", || !self.is_blocked.load(SeqCst));
        }
    }
}
