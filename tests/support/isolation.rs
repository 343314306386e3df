//! For tests that depend on the state of the whole process.

use std::io::{self, BufRead, BufReader};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

const CHILD: &str = "REDRIVE_TEST_CHILD";

/// Returns whether this process was started for a single test.
pub fn is_child() -> bool {
    env::var_os(CHILD).is_some()
}

/// Waits until the harness's main thread is asleep in three samples in a row. It allocates until it blocks to wait for
/// the test.
fn wait_for_main_thread_to_block() {
    let is_asleep = |_| {
        thread::sleep(Duration::from_millis(1));
        // The state follows the name, which is in parentheses.
        fs::read_to_string("/proc/self/stat").expect("procfs").contains(") S ")
    };
    while !(0..3).all(is_asleep) {}
}

/// Runs the calling test alone in a child process and returns `true` once it has passed. In the child, returns `false`.
///
/// A lock would not do: the harness allocates and starts threads as other tests start and end.
pub fn ran_in_child() -> bool {
    if is_child() {
        wait_for_main_thread_to_block();
        return false;
    }

    let (reader, writer) = io::pipe().expect("a pipe");
    let mut child = Command::new(env::current_exe().expect("the test binary"))
        .args(["--include-ignored", "--nocapture", "--test-threads=1", "--exact"])
        .arg(thread::current().name().expect("the test's name"))
        .env(CHILD, "1")
        .stdout(writer.try_clone().expect("a descriptor"))
        .stderr(writer)
        .spawn()
        .expect("a child process");

    // The exit status alone would also report success if the name had matched no test.
    let mut has_passed = false;
    // Line by line, so that `--nocapture` shows the progress of a long run.
    for line in BufReader::new(reader).split(b'\n') {
        let line = line.expect("the child's output");
        has_passed |= line.starts_with(b"test result: ok. 1 passed");
        println!("{}", String::from_utf8_lossy(&line));
    }

    let status = child.wait().expect("an exit status");
    assert!(status.success() && has_passed, "the test has not passed in its child process ({status})");
    true
}
