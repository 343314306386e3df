//! The hash table from each key to the address of its newest record. Replay uses it for transactional ids, and tables
//! for the keys of any topic. It is filled with the candidates of a [scan](crate::replay::scan).
//!
//! A *line* is one cache line of eight slots, and each slot is one 64-bit *word*. A slot's *content* is the caller's
//! value, such as a record's address. Its *tag* is 15 bits of the key's hash. The table stores no keys, so the caller
//! compares the key whenever a tag matches.
//!
//! To compare without reading the log, a table can have a *note* for each slot. That is an extra word, with either a
//! digest of the key or the position of its copy in a buffer, the *arena*. Keys are copied and compared in the 64-byte
//! blocks in which they are [hashed](crate::sys::hash).
//!
//! Read `table` first, for the layout and the search. `upsert` is the loop that fills the table, and `growing` lets
//! several threads do that while it grows. `arena` holds copies of keys for comparisons. `stored` searches a table in a
//! checkpoint file, and `sort` puts entries into log order.

pub(crate) mod arena;
mod growing;
mod sort;
mod stored;
mod table;
mod upsert;

pub(crate) use arena::{Arena, ArenaExtent, ArenaWriter, ID_BYTES_MAX, has_id};
pub(crate) use growing::{Growable, Growing, InsertAccess};
pub(crate) use sort::{radix_sort, sort_by_rank};
pub(crate) use stored::StoredTable;
pub(crate) use table::{
    CONTENT_BITS, CONTENT_SHIFT, GrowError, ProbeResult, ProbedSlot, SlotTable, TableShape, Words,
};
pub(crate) use upsert::{Insertion, Upsert, UpsertRules};
