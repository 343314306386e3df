//! Memory bounds, measured at the allocator.

mod compaction;
mod coordinator;
mod decompression;
mod mappings;
mod producer;
mod replay;
mod segment;
mod store;
mod validate;

use peak_alloc::PeakAlloc;

/// It counts for the whole process, so each test runs in a child.
#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// The result of `work`, and the bytes that the heap grew by at most while it ran.
fn peak_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATOR.current_usage();
    ALLOCATOR.reset_peak_usage();
    let result = work();
    (result, ALLOCATOR.peak_usage().saturating_sub(before))
}
