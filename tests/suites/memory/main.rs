//! Memory bounds, measured at the allocator.

mod compaction;
mod coordinator;
mod producer;
mod replay;
mod segment;
mod store;
mod validate;

use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// Runs the calling test alone in a child process and returns `true` once it has passed. In the child, returns `false`.
///
/// The allocator counts for the whole process. A lock would not do: the harness allocates as other tests start and end.
fn ran_in_child() -> bool {
    const CHILD: &str = "REDRIVE_MEMORY_CHILD";
    if env::var_os(CHILD).is_some() {
        // The harness's main thread allocates until it blocks to wait for this test.
        let is_asleep = |_| {
            thread::sleep(Duration::from_millis(1));
            fs::read_to_string("/proc/self/stat").expect("procfs").contains(") S ")
        };
        while !(0..3).all(is_asleep) {}
        return false;
    }
    let output = Command::new(env::current_exe().expect("the test binary"))
        .args([
            "--exact",
            thread::current().name().expect("the test's name"),
            "--nocapture",
            "--test-threads=1",
        ])
        .env(CHILD, "1")
        .output()
        .expect("a child process");
    let stdout = String::from_utf8_lossy(&output.stdout);
    println!("{stdout}");
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    true
}
