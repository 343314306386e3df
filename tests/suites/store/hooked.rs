//! A simulated disk that calls a test's function before each call, to count, delay or fail it.
//!
//! Many hooks delay a call with a *gate*: a mutex that the hook locks and unlocks at once. The call then waits for as
//! long as the test holds that mutex.

use std::io;
use std::path::Path;
use std::sync::Arc;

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

/// The result of a hook that fails only some calls.
pub(super) fn fail_if(fails: bool, error: impl Into<io::Error>) -> io::Result<()> {
    if fails { Err(error.into()) } else { Ok(()) }
}
