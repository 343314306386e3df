//! CPU and kernel features: SIMD, CRC instructions, prefetching, huge pages, mmap, direct I/O, locks and atomics.
//!
//! All `unsafe` code of the crate is here, wrapped in safe functions, with a safety argument for each block. Nothing
//! here is specific to Kafka. `interpose.rs` is not part of the crate: the simulation includes it.
//!
//! The files are independent. `cpu`, `crc`, `prefetch` and `counted` serve the hot loops, `lines` and `pages`
//! allocate their tables, `mapping`, `uring` and `residency` read files, `sending` passes them to sockets, `lease`
//! finds their other users, and `deleted` shortens them. The `*_probe` files are for tests.

pub(crate) mod acl;
#[cfg(target_arch = "x86_64")]
mod clmul;
pub(crate) mod counted;
pub(crate) mod cpu;
pub(crate) mod crc;
pub(crate) mod deleted;
pub(crate) mod descriptors;
pub(crate) mod fork;
#[cfg(test)]
pub(crate) mod kernel_probe;
pub(crate) mod lease;
#[cfg(test)]
pub(crate) mod lease_probe;
pub(crate) mod lines;
pub(crate) mod mapping;
pub(crate) mod memory;
pub(crate) mod memory_bound;
pub(crate) mod pages;
pub(crate) mod prefetch;
pub(crate) mod residency;
pub(crate) mod sending;
pub(crate) mod signals;
pub(crate) mod sync;
pub(crate) mod text;
#[cfg(test)]
pub(crate) mod thread_probe;
pub(crate) mod uring;
pub(crate) mod writeback;
