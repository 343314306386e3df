//! Stores the idle producers, which have no open transaction, in a recovery checkpoint, as a
//! [tree of blocks](crate::runtime::checkpoint).
//!
//! A leaf is a sequence of [pages](super::page), each of which encodes up to 128 producers as rows. Each block has a
//! summary of the pages below it, so an open log reads only the blocks of the producers that it needs. An update of the
//! checkpoint reuses the leaves whose pages have not changed.
//!
//! | position | type | field of a block's summary |
//! |---|---|---|
//! | 0 | 2 × i64 | the first and last producer id of its pages |
//! | 16 | 2 × i64 | the min and max of their timestamps |
//! | 32 | 2 × u32 | the number of their producers, and their size in bytes |

use std::fmt::Debug;
use std::io;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::page::{Page, PageVersion};
use crate::format::error::Error;
use crate::format::types::ProducerId;
use crate::runtime::checkpoint::{
    BLOCK_BYTES, BlockSource, Content, EncodedTree, Leaf, Reference, Summary, TreeBlock, TreeWriter,
};
use crate::sys::io::Region;

/// The checkpoint file behind the unread blocks. The log implements it, because this module does no I/O itself.
pub(crate) trait PageSource: Debug + Send + Sync + RefUnwindSafe {
    /// Opens the checkpoint file.
    fn open(&self) -> io::Result<BlockSource>;

    /// Recomputes the producers of an unreadable block without the checkpoint. `cause` is the error of the read.
    fn rebuild(&self, block: &Bounds, cause: io::Error) -> Result<ProducerPages, Error>;

    /// Keeps the next open from using the checkpoint, after a rebuild has failed with an error that is not transient.
    fn discard(&self, error: &Error);
}

/// The content of a leaf: pages in ascending order of producer id. No page is empty, and their id ranges do not
/// overlap.
pub(crate) struct ProducerPages(pub(super) Vec<Page>);

impl ProducerPages {
    /// Parses a sequence of pages, whose checksum the caller has verified.
    pub(crate) fn read(mut bytes: &[u8]) -> Option<Self> {
        let mut pages: Vec<Page> = Vec::new();
        while !bytes.is_empty() {
            let page = Page::read(&mut bytes)?;
            let overlaps = pages.last().is_some_and(|previous| page.first_id <= previous.last_id);
            if overlaps || page.last_id < page.first_id || page.len() == 0 {
                return None;
            }
            pages.push(page);
        }
        Some(Self(pages))
    }

    pub(crate) fn producer_count(&self) -> usize {
        self.0.iter().map(Page::len).sum()
    }
}

impl Leaf for ProducerPages {
    type Summary = Bounds;

    fn parse(bytes: Region) -> Option<Self> {
        Self::read(&bytes)
    }
}

/// The summary of a block: the ranges of ids and timestamps in its pages, and their totals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) first_id: ProducerId,
    pub(crate) last_id: ProducerId,
    pub(crate) min_timestamp: i64,
    pub(super) max_timestamp: i64,
    /// The number of producers.
    pub(crate) len: usize,
    pub(super) stored_bytes: usize,
}

impl Bounds {
    fn of(page: &Page) -> Self {
        let Page { first_id, last_id, min_timestamp, max_timestamp, .. } = *page;
        let stored_bytes = page.stored_bytes();
        Self { first_id, last_id, min_timestamp, max_timestamp, len: page.len(), stored_bytes }
    }
}

impl Summary for Bounds {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_i64(self.first_id.0);
        out.put_i64(self.last_id.0);
        out.put_i64(self.min_timestamp);
        out.put_i64(self.max_timestamp);
        // Both fit in 32 bits, because a checkpoint of 2 GiB or more is never used.
        out.put_u32(self.len as u32);
        out.put_u32(self.stored_bytes as u32);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        let bounds = Self {
            first_id: ProducerId(bytes.try_get_i64().ok()?),
            last_id: ProducerId(bytes.try_get_i64().ok()?),
            min_timestamp: bytes.try_get_i64().ok()?,
            max_timestamp: bytes.try_get_i64().ok()?,
            len: bytes.try_get_u32().ok()? as usize,
            stored_bytes: bytes.try_get_u32().ok()? as usize,
        };
        (bounds.first_id <= bounds.last_id && bounds.len > 0).then_some(bounds)
    }

    fn extend(&mut self, next: &Self) {
        self.last_id = next.last_id;
        self.min_timestamp = self.min_timestamp.min(next.min_timestamp);
        self.max_timestamp = self.max_timestamp.max(next.max_timestamp);
        self.len += next.len;
        self.stored_bytes += next.stored_bytes;
    }
}

/// The leaves that a checkpoint file already has, in ascending order of producer id.
#[derive(Debug, Default)]
pub(crate) struct StoredLeaves(Vec<Arc<StoredLeaf>>);

/// A leaf in the file, with the versions of the pages that it was encoded from.
#[derive(Debug)]
struct StoredLeaf {
    first_id: ProducerId,
    pages: Vec<PageVersion>,
    reference: Reference<Bounds>,
}

impl StoredLeaves {
    /// Finds a stored leaf that can be reused, because its pages equal a prefix of `pages`.
    fn find(&self, pages: &[&Page]) -> Option<&Arc<StoredLeaf>> {
        let first_id = pages.first()?.first_id;
        let leaf = &self.0[self.0.binary_search_by_key(&first_id, |leaf| leaf.first_id).ok()?];
        let current = pages.get(..leaf.pages.len())?;
        leaf.pages.iter().zip(current).all(|(stored, page)| stored.is_of(page)).then_some(leaf)
    }
}

/// Encodes the blocks to append to a checkpoint file that has the `stored` leaves and ends at position `start`. Also
/// returns the leaves of the new tree. `pages` must be in ascending order of producer id.
pub(super) fn encode(mut pages: &[&Page], stored: &StoredLeaves, start: u64) -> (EncodedTree, StoredLeaves) {
    let mut tree = TreeWriter::at(start);
    let mut leaves = Vec::new();
    while !pages.is_empty() {
        let leaf = match stored.find(pages) {
            Some(unchanged) => {
                tree.push_stored(unchanged.reference.clone());
                Arc::clone(unchanged)
            }
            None => Arc::new(push_new_leaf(&mut tree, pages, stored)),
        };
        pages = &pages[leaf.pages.len()..];
        leaves.push(leaf);
    }
    (tree.finish(), StoredLeaves(leaves))
}

/// Encodes a prefix of `pages` as a new leaf, which ends once it is full or a stored leaf can be reused.
fn push_new_leaf(tree: &mut TreeWriter<Bounds>, pages: &[&Page], stored: &StoredLeaves) -> StoredLeaf {
    let mut bytes = Vec::new();
    pages[0].write(&mut bytes);
    let mut bounds = Bounds::of(pages[0]);
    let mut count = 1;
    while count < pages.len() && bytes.len() < BLOCK_BYTES.get() {
        let can_reuse_leaf = stored.find(&pages[count..]).is_some();
        if can_reuse_leaf {
            break;
        }
        pages[count].write(&mut bytes);
        bounds.extend(&Bounds::of(pages[count]));
        count += 1;
    }
    StoredLeaf {
        first_id: bounds.first_id,
        pages: pages[..count].iter().copied().map(PageVersion::of).collect(),
        reference: tree.push(bounds, &bytes).clone(),
    }
}

/// Returns the content of a block from memory, from the file, or else by rebuilding it. Opens `file` if necessary.
pub(super) fn read_or_rebuild<'b>(
    block: &'b TreeBlock<ProducerPages>,
    source: &dyn PageSource,
    file: &mut Option<BlockSource>,
) -> Result<&'b Content<ProducerPages>, Error> {
    if let Some(content) = block.content() {
        return Ok(content);
    }

    let read = match file {
        Some(file) => block.read(file),
        None => source.open().and_then(|opened| block.read(file.insert(opened))),
    };
    let cause = match read {
        Ok(content) => return Ok(content),
        Err(cause) => cause,
    };

    // Copies of the producer state share their blocks. The read may have failed because another thread has since read
    // all blocks and replaced the file. That thread has then left the content in the block.
    if let Some(content) = block.content() {
        return Ok(content);
    }
    let rebuilt = source.rebuild(block.summary(), cause);
    // Likewise, that thread may have finished during the rebuild, and deleted the files that the rebuild needs.
    if let Some(content) = block.content() {
        return Ok(content);
    }

    match rebuilt {
        Ok(pages) => Ok(block.set_rebuilt(pages)),
        Err(error) => {
            if !error.is_transient() {
                source.discard(&error);
            }
            Err(error)
        }
    }
}
