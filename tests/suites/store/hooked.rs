//! A simulated disk that calls a test's function before each call, to count, delay or fail it.
//!
//! Many hooks delay a call with a *gate*: a mutex that the hook locks and unlocks at once. The call then waits for as
//! long as the test holds that mutex.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use redrive::store::StoreOptions;
use redrive::testing::CrashStorage;
use redrive_tests::harness::hooked;

use super::support::eager;

/// `hook` gets the name of the method and its first path. An error fails the call, which then has no effect.
pub(super) fn hooked(
    disk: &CrashStorage,
    hook: impl Fn(&'static str, &Path) -> io::Result<()> + Send + Sync + 'static,
) -> StoreOptions {
    eager().storage(hooked::hooked(Arc::new(disk.clone()), hook))
}

/// Fails the selected calls for as long as the test has set the returned flag.
pub(super) fn failing_on_demand(
    disk: &CrashStorage,
    kind: io::ErrorKind,
    selects: impl Fn(&str, &Path) -> bool + Send + Sync + 'static,
) -> (StoreOptions, Arc<AtomicBool>) {
    let is_failing = Arc::new(AtomicBool::new(false));
    let fails = Arc::clone(&is_failing);
    let options = hooked(disk, move |call, path| {
        fail_if(
            selects(call, path) && fails.load(Ordering::SeqCst),
            io::Error::new(kind, "an injected error"),
        )
    });
    (options, is_failing)
}

/// Counts the selected calls.
pub(super) fn counting(
    disk: &CrashStorage,
    selects: impl Fn(&str, &Path) -> bool + Send + Sync + 'static,
) -> (StoreOptions, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&count);
    let options = hooked(disk, move |call, path| {
        counted.fetch_add(selects(call, path).into(), Ordering::SeqCst);
        Ok(())
    });
    (options, count)
}

/// The result of a hook that fails only some calls.
pub(super) fn fail_if(fails: bool, error: impl Into<io::Error>) -> io::Result<()> {
    if fails { Err(error.into()) } else { Ok(()) }
}
