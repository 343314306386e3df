//! The parts of replay that serve only `__transaction_state`: reading its records, the index of its ids, and queries.
//!
//! An id's state is that of its record with the highest address, so the chunks can be applied in any order.
//!
//! `candidates` reads any batch. `fast_path` reads runs of the batches that coordinators write, which `layout` draws, and
//! `tombstones` those that id expiry writes. `builder` applies the candidates to the index, which grows through `memory`
//! and compares ids through `keys_in_log`. `sizes` keeps what a count of the live bytes needs.
//!
//! `kind` turns the scanned index into a `partition_map`, which answers through `query`. `incremental` continues a load
//! from a `checkpoint` or from an earlier load. `pending` reads the pending completions of all maps.

mod builder;
mod candidates;
pub(super) mod checkpoint;
mod checksums;
mod compaction;
mod fast_path;
pub(crate) mod floor;
mod framing;
pub(super) mod id_offsets;
pub(super) mod incremental;
mod index;
mod keys_in_log;
pub(super) mod kind;
mod layout;
mod memory;
pub(super) mod partition_map;
mod pending;
pub(super) mod query;
mod recent;
pub(super) mod replayed_partition;
pub(super) mod sizes;
mod tag_patterns;
mod tombstones;
mod values;
pub(crate) mod walk;

use builder::IndexBuilder;
