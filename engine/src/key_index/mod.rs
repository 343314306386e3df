//! The hash table from keys to record addresses, the arena for copies of keys, and how they are filled and grown.
//! Ids and tables both use them.

pub(crate) mod arena;
mod growing;
mod sort;
mod stored;
mod table;
mod upsert;

pub(crate) use arena::{Arena, Extent, ID_BYTES_MAX, Writer, has_id};
pub(crate) use growing::{Access, Growable, Growing};
pub(crate) use sort::radix_sort;
pub(crate) use stored::StoredTable;
pub(crate) use table::{CONTENT_BITS, CONTENT_SHIFT, Found, GrowError, Probe, Shape, Table, Words};
pub(crate) use upsert::{Entries, Upsert};
