//! Tells redrive's programs which signals they should leave alone. The engine itself handles no signal.

use std::fs;

/// Whether this process ignores a signal, as it does SIGHUP if `nohup` has started it.
///
/// A program must ask before it installs a handler, and also before it blocks a signal to wait for it: the kernel
/// queues a blocked signal even if it is ignored.
pub fn is_signal_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);

    // The lowest bit stands for signal 1.
    (1..=64).contains(&signal) && mask & (1 << (signal - 1)) != 0
}
