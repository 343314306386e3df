//! The index from an id to the address of its newest record.
//!
//! An address is a byte position in the concatenated segments of a log: 40 bits, 1 TiB. The newest record has the
//! largest address, so any number of threads can apply records in any order. Entries are never removed: a tombstone is
//! stored like any other record, and readers skip it.
//!
//! The index has three forms, which differ in what an id is compared with:
//!
//! | form | compared with | bytes per id |
//! |---|---|---|
//! | [`Index::InLog`] | the key of the older record, in the log | 10 to 20 |
//! | [`Index::Arena`] | a copy of the id, until [`Index::drop_keys`] | 8 more, plus the id rounded up to 8 |
//! | [`Index::ByHash`] | 78 bits of a keyed hash, and the table position | 20 to 40 |
//!
//! A table has at least 32 lines, so two ids collide in the last form with probability at most 2⁻⁸²: about 10⁻¹¹ for a
//! partition of 10 million ids. Each load has fresh keys, so a client cannot choose colliding ids.

mod apply;
mod arena;
mod entry;
mod generations;
mod identity;
mod index;
mod recent;
mod side;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use arena::{Arena, Extent};
pub(crate) use entry::{ADDRESS_BITS, Candidate, IdBytes, IdShape, Mark, Newest, sort_by_address};
pub(crate) use generations::Generations;
pub(crate) use identity::{BatchHead, Keys};
pub(crate) use index::{ApplyContext, Form, Index};
pub(crate) use recent::{MergeRecent, RecentIds};
pub(crate) use side::{Side, SideRecord};
pub(crate) use table::GrowError;

/// The primitives of [`generations`]. A test replaces them with loom's.
mod primitives {
    pub(super) use std::sync::Arc;
    pub(super) use std::sync::atomic::{AtomicU64, Ordering, fence};

    pub(super) use arc_swap::ArcSwap;
}
