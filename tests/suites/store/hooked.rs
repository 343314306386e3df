//! A simulated disk that calls a test's function before each call, to count, delay or fail it.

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
