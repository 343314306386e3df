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
