//! Stops the looping threads of a test, even if the test fails.

use std::sync::atomic::{AtomicBool, Ordering};

/// Sets a stop flag when dropped, which a panic does too.
///
/// [`std::thread::scope`] waits for its threads before it passes on a panic, so a test that skipped the flag would hang.
/// For the same reason, the guard must be created inside the scope.
#[derive(Debug)]
#[must_use]
pub struct SetOnDrop<'a>(pub &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
