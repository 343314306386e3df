//! The idle producers of a recovery checkpoint, as a [tree of blocks](crate::checkpoint). A leaf is a run of [pages](super::page).
//!
//! | position | type | field of a block's summary |
//! |---|---|---|
//! | 0 | 2 × i64 | the first and last producer id of its pages |
//! | 16 | 2 × i64 | the min and max of their timestamps |
//! | 32 | 2 × u32 | the number of their live rows; their size |

use std::fmt::Debug;
use std::io;
use std::panic::RefUnwindSafe;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use super::page::{Page, PageVersion};
use crate::checkpoint::{
    BLOCK_BYTES, BlockSource, Content, EncodedTree, Leaf, Reference, Summary, TreeBlock, TreeWriter,
};
use crate::error::Error;
use crate::io::Region;
use crate::types::ProducerId;

/// Does the I/O for the blocks that have not been read.
pub(crate) trait PageSource: Debug + Send + Sync + RefUnwindSafe {
    fn open(&self) -> io::Result<BlockSource>;

    /// All producers of a block, as of the checkpoint but without it. `cause` is the failure of its read.
    fn rebuild(&self, block: &Bounds, cause: io::Error) -> Result<Pages, Error>;

    /// Keeps the next open from using the checkpoint, after a rebuild has failed with a lasting error.
    fn discard(&self, error: &Error);
}

/// Pages by ascending id. None is empty, and their ranges of ids do not overlap.
pub(crate) struct Pages(pub(super) Vec<Page>);

impl Pages {
    /// Parses a run of pages, whose checksum the caller has verified.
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

impl Leaf for Pages {
    type Summary = Bounds;

    fn parse(bytes: Region) -> Option<Self> {
        Self::read(&bytes)
    }
}

/// The summary of some pages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) first_id: ProducerId,
    pub(crate) last_id: ProducerId,
    pub(crate) min_timestamp: i64,
    pub(super) max_timestamp: i64,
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
        // A checkpoint of 2 GiB or more is ignored.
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

/// The leaves of a checkpoint file, by ascending id.
#[derive(Debug, Default)]
pub(crate) struct StoredLeaves(Vec<Arc<StoredLeaf>>);

#[derive(Debug)]
struct StoredLeaf {
    first_id: ProducerId,
    pages: Vec<PageVersion>,
    reference: Reference<Bounds>,
}

impl StoredLeaves {
    /// The leaf that has exactly the first of `pages`.
    fn find(&self, pages: &[&Page]) -> Option<&Arc<StoredLeaf>> {
        let first_id = pages.first()?.first_id;
        let leaf = &self.0[self.0.binary_search_by_key(&first_id, |leaf| leaf.first_id).ok()?];
        let current = pages.get(..leaf.pages.len())?;
        leaf.pages.iter().zip(current).all(|(stored, page)| stored.is_of(page)).then_some(leaf)
    }
}

/// Encodes pages that are given by ascending id, for a file that has the `stored` leaves and ends at position `start`. Also
/// returns the leaves of the new tree.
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

/// Encodes the first pages, until the leaf is full or a stored one follows.
fn push_new_leaf(tree: &mut TreeWriter<Bounds>, pages: &[&Page], stored: &StoredLeaves) -> StoredLeaf {
    let mut bytes = Vec::new();
    pages[0].write(&mut bytes);
    let mut bounds = Bounds::of(pages[0]);
    let mut count = 1;
    while count < pages.len() && bytes.len() < BLOCK_BYTES.get() && stored.find(&pages[count..]).is_none() {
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

/// The content of a block. `file` is opened if necessary.
pub(super) fn read_or_rebuild<'b>(
    block: &'b TreeBlock<Pages>,
    source: &dyn PageSource,
    file: &mut Option<BlockSource>,
) -> Result<&'b Content<Pages>, Error> {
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
    // Another thread may have read all blocks since, and then replaced the file.
    if let Some(content) = block.content() {
        return Ok(content);
    }
    let rebuilt = source.rebuild(block.summary(), cause);
    // Or it may have done so during the rebuild, and then deleted the rebuild's input.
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
