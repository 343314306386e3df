//! Formats numbers for people.

use std::time::Duration;

/// A time such as "81.3 ms" or "1.25 s".
pub(crate) fn time(time: Duration) -> String {
    match time.as_secs_f64() {
        seconds @ 1.0.. => format!("{seconds:.2} s"),
        seconds => format!("{:.1} ms", seconds * 1e3),
    }
}

/// A count with a comma between its thousands, such as "39,681".
pub(crate) fn count(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", count(number / 1000), number % 1000),
    }
}

/// A size such as "5.5 MB".
pub(crate) fn bytes(bytes: u64) -> String {
    let (value, prefix) = scaled(bytes as f64);
    format!("{value:.1} {prefix}B")
}

/// A rate such as "24.7 M records/s".
pub(crate) fn records_per_second(rate: f64) -> String {
    match scaled(rate) {
        (value, "") => format!("{value:.0} records/s"),
        (value, prefix) => format!("{value:.1} {prefix} records/s"),
    }
}

/// Divides a value by the largest power of 1,000 that fits, and returns the SI prefix of that power too.
fn scaled(mut value: f64) -> (f64, &'static str) {
    for prefix in ["", "k", "M", "G", "T", "P"] {
        if value < 1000.0 {
            return (value, prefix);
        }
        value /= 1000.0;
    }
    (value, "E")
}
