//! The hash table from keys to record addresses, and the arena for copies of keys. Ids and tables both use them.

pub(super) mod arena;
mod stored;
mod table;

pub(crate) use arena::{Arena, Extent, ID_BYTES_MAX, Writer, has_id};
pub(crate) use stored::StoredTable;
pub(crate) use table::{CONTENT_BITS, CONTENT_SHIFT, Found, GrowError, Probe, Shape, Table, Words};
