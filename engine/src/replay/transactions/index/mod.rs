//! The index from an id to the address of its newest record. It is built on [`key_index`](crate::replay::key_index), which
//! explains lines, tags, notes and the arena.
//!
//! An [address](crate::replay::scan) has 40 bits, enough for 1 TiB. The newest record has the largest address, so any number of
//! threads can apply records in any order. Entries are never removed: a tombstone is stored like any other record, and
//! readers skip it. A record in a compressed or multi-record batch also has a *side entry*, with its index in the
//! batch.
//!
//! While it loads, the index has one of four [forms](Form), which differ in what an id is compared with:
//!
//! | form | compared with | bytes per id |
//! |---|---|---|
//! | `InLog` | the key of the older record, in the log | 10 to 20 |
//! | `Listed` | a copy of the id, in a list that is searched by address | 28 to 38, plus the id rounded up to 8 |
//! | `Arena` | a copy of the id | 20 to 40, plus the id rounded up to 8 |
//! | `ByHash` | 63 bits of a keyed digest, 15 hash bits and the table position | 20 to 40 |
//!
//! The last two keep a note for each slot. A loaded index has the first form.
//!
//! Read `entry` (what a slot holds) and `candidate` (what is applied) first, then `index`. `apply` and `identity`
//! insert and compare ids, `list` is the `Listed` form, and `side` locates the records of compressed and multi-record
//! batches.
//!
//! In the `ByHash` form, two ids can collide. A table has at least 32 lines, so the probability for one pair is about
//! 2⁻⁸². That is 10⁻¹¹ for a partition of 10 million ids. Each load has fresh hash keys, so a client cannot choose
//! colliding ids.

mod apply;
mod candidate;
mod entry;
mod identity;
mod index;
mod list;
mod side;
#[cfg(test)]
mod tests;

pub(crate) use candidate::{CandidateList, IdCandidate};
pub(crate) use entry::{NewestRecord, RecordKind, RelativeRecord, sort_by_address};
pub(crate) use identity::{BatchHead, LogKeys};
pub(crate) use index::{ApplyContext, Form, IdIndex};
pub(crate) use side::{Side, SideRecord};
