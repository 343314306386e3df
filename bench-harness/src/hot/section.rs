//! Marks the measured sections of a process, so that profilers can leave out its setup.

use std::hint::black_box;
use std::time::SystemTime;

/// The start and end of a section, in seconds of Unix time.
pub(crate) type Section = [f64; 2];

/// Runs `work` as a measured section, which each profiler recognises in its own way. perf's samples are filtered by the
/// times in `sections`. callgrind watches for calls of the marker functions `begin` and `end`.
pub(crate) fn section<T>(sections: &mut Vec<Section>, work: impl FnOnce() -> T) -> T {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    let start = now();
    begin();
    let result = work();
    end();
    sections.push([start, now()]);
    result
}

pub(crate) const BEGIN: &str = concat!(module_path!(), "::begin");
pub(crate) const END: &str = concat!(module_path!(), "::end");

// The bodies differ so that the compiler does not merge the markers.
#[inline(never)]
fn begin() {
    black_box(BEGIN);
}

#[inline(never)]
fn end() {
    black_box(END);
}
