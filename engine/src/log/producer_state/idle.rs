//! The idle producers of a partition, which the [table](super::table) has evicted to compact [pages](super::page). A
//! change rewrites only the pages that it affects.
//!
//! After a restart, the pages are still in the unread [`blocks`] of the recovery checkpoint. Reading a block can fail,
//! so it is a separate step, which the caller must take before it uses any producer in the block's range.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::blocks::{self, Bounds, PageSource, ProducerPages, StoredLeaves};
use super::entry::StateEntry;
use super::page::{IdleRow, Page, ROWS_MAX};
use crate::format::error::Error;
use crate::format::types::ProducerId;
use crate::runtime::checkpoint::{BYTES_PER_SEEK, BlockSource, Content, EncodedTree, TreeBlock};

/// The number of pages that one step of expiration examines, which bounds the duration of the step.
const EXPIRATION_PAGES: usize = 256;

/// Where a new row goes.
struct RowPlacement {
    /// The first id of the page that the row joins, or `None` if it needs a new page.
    page: Option<ProducerId>,
    /// The first id of the next page or unread block, if any. Further rows below it go to the same place.
    end: Option<ProducerId>,
}

/// The idle producers of one partition, in pages and unread blocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdleProducers {
    /// The pages by their first id. No page is empty, and their id ranges do not overlap.
    pages: BTreeMap<ProducerId, Page>,
    /// The unread blocks by their first id. Their ranges overlap neither each other nor a page, and contain no active
    /// producer.
    unread: BTreeMap<ProducerId, Arc<TreeBlock<ProducerPages>>>,
    /// The source of the unread blocks, while there are any.
    source: Option<Arc<dyn PageSource>>,
    /// Producers in unread blocks have expired if their timestamp is at or below this one. They are dropped when their
    /// block is read.
    expired_up_to: Option<i64>,
    /// The number of blocks that were read for single producers.
    seeks: u64,
    /// The number of producers, including those in unread blocks.
    len: usize,
    /// The stored size of the pages, including those in unread blocks.
    stored_bytes: usize,
}

impl IdleProducers {
    /// Opens a checkpoint's tree from its root, whose checksum the caller has verified. Reads no block.
    pub(crate) fn of_root(root: &[u8], source: Arc<dyn PageSource>) -> Option<Self> {
        let mut idle = Self { source: Some(source), ..Self::default() };
        TreeBlock::parse_root(root)?.into_iter().for_each(|block| idle.add_block(block));
        Some(idle)
    }

    /// Encodes the blocks to append to a checkpoint file that has the `stored` leaves and ends at position `start`.
    /// Also returns the leaves of the new tree.
    pub(crate) fn encode(&self, stored: &StoredLeaves, start: u64) -> (EncodedTree, StoredLeaves) {
        blocks::encode(&Vec::from_iter(self.pages()), stored, start)
    }

    /// Copies the producers within `ids` for which `keeps` returns true.
    pub(crate) fn select(
        &self,
        ids: RangeInclusive<ProducerId>,
        keeps: impl Fn(ProducerId) -> bool,
    ) -> ProducerPages {
        let from = self.page_of(*ids.start()).map_or(*ids.start(), |page| page.first_id);
        let rows = self.pages.range(from..=*ids.end()).flat_map(|(_, page)| page.rows());
        let rows =
            Vec::from_iter(rows.filter(|row| ids.contains(&row.producer_id) && keeps(row.producer_id)));
        ProducerPages(rows.chunks(ROWS_MAX).map(Page::new).collect())
    }

    // ---- unread blocks ----

    #[inline]
    pub(super) fn has_unread(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Whether the lookups so far have taken as long as a sequential read of all blocks would.
    pub(super) fn is_worth_reading_all(&self) -> bool {
        self.seeks * BYTES_PER_SEEK > self.stored_bytes as u64
    }

    /// Reads the blocks from the root of the tree down to the leaf that may have the producer.
    #[inline(never)]
    pub(super) fn read(&mut self, producer_id: ProducerId) -> Result<(), Error> {
        let mut file = None;
        while let Some(first_id) = self.block_of(producer_id) {
            self.read_block(first_id, &mut file)?;
            self.seeks += 1;
        }
        Ok(())
    }

    /// Reads all blocks, a level of the tree at a time, because a level is sequential in the file.
    pub(super) fn read_all(&mut self) -> Result<(), Error> {
        let mut file = None;
        while self.has_unread() {
            for first_id in Vec::from_iter(self.unread.keys().copied()) {
                self.read_block(first_id, &mut file)?;
            }
        }
        Ok(())
    }

    /// Drops the unread blocks that `is_dropped` selects.
    pub(super) fn drop_unread(&mut self, is_dropped: impl Fn(&Bounds) -> bool) {
        let summaries = self.unread.values().map(|block| block.summary());
        let dropped =
            Vec::from_iter(summaries.filter(|bounds| is_dropped(bounds)).map(|bounds| bounds.first_id));
        dropped.into_iter().for_each(|first_id| self.remove_block(first_id));
        self.release_source();
    }

    /// Expires the producers of unread blocks up to a timestamp. Reads no block.
    pub(super) fn expire_unread(&mut self, up_to: i64) {
        let up_to = self.expired_up_to.map_or(up_to, |earlier| earlier.max(up_to));
        self.expired_up_to = Some(up_to);
        self.drop_unread(|bounds| bounds.max_timestamp <= up_to);
    }

    /// Drops the source once no block is unread. That matters after the rebuild of a damaged block, which leaves a
    /// second copy of all producers in the source.
    fn release_source(&mut self) {
        if !self.has_unread() {
            self.source = None;
        }
    }

    /// The first id of the unread block that may have the producer.
    fn block_of(&self, producer_id: ProducerId) -> Option<ProducerId> {
        let (first_id, block) = self.unread.range(..=producer_id).next_back()?;
        (producer_id <= block.summary().last_id).then_some(*first_id)
    }

    /// Replaces an unread block with its pages or child blocks. `file` keeps the checkpoint open for the caller's next
    /// block.
    fn read_block(&mut self, first_id: ProducerId, file: &mut Option<BlockSource>) -> Result<(), Error> {
        let block = Arc::clone(&self.unread[&first_id]);
        let source = Arc::clone(self.source.as_ref().expect("blocks come with their source"));
        let content = blocks::read_or_rebuild(&block, &*source, file)?;

        self.remove_block(first_id);
        match content {
            Content::Leaf(pages) => pages.0.iter().for_each(|page| self.add_unexpired(page)),
            Content::Inner(children) => {
                for child in children {
                    if !self.has_expired_unread(child.summary().max_timestamp) {
                        self.add_block(Arc::clone(child));
                    }
                }
            }
        }
        self.release_source();
        Ok(())
    }

    /// Whether a producer with this timestamp has expired while its block was unread.
    fn has_expired_unread(&self, timestamp: i64) -> bool {
        self.expired_up_to.is_some_and(|up_to| timestamp <= up_to)
    }

    /// Adds a page of a block that was just read, without its expired producers.
    fn add_unexpired(&mut self, page: &Page) {
        if !self.has_expired_unread(page.min_timestamp) {
            return self.add_page(page.clone());
        }
        let kept = Vec::from_iter(page.rows().filter(|row| !self.has_expired_unread(row.last_timestamp)));
        if !kept.is_empty() {
            self.add_page(Page::new(&kept));
        }
    }

    fn add_block(&mut self, block: Arc<TreeBlock<ProducerPages>>) {
        let bounds = *block.summary();
        self.len += bounds.len;
        self.stored_bytes += bounds.stored_bytes;
        self.unread.insert(bounds.first_id, block);
    }

    fn remove_block(&mut self, first_id: ProducerId) {
        let block = self.unread.remove(&first_id).expect("the block was just found");
        self.len -= block.summary().len;
        self.stored_bytes -= block.summary().stored_bytes;
    }

    // ---- pages ----

    /// The size of all pages in a checkpoint.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// All pages, in ascending order of producer id.
    pub(super) fn pages(&self) -> impl Iterator<Item = &Page> {
        assert!(!self.has_unread(), "all idle producers must be read first");
        self.pages.values()
    }

    /// The only page that can have the producer.
    pub(super) fn page_of(&self, producer_id: ProducerId) -> Option<&Page> {
        assert!(self.block_of(producer_id).is_none(), "{producer_id:?} must be read first");
        self.pages.range(..=producer_id).next_back().map(|(_, page)| page)
    }

    #[inline(never)]
    pub(super) fn get(&self, producer_id: ProducerId) -> Option<StateEntry> {
        self.page_of(producer_id)?.get(producer_id)
    }

    pub(super) fn remove(&mut self, producer_id: ProducerId) -> Option<StateEntry> {
        let first_id = self.page_of(producer_id)?.first_id;
        let page = self.pages.get_mut(&first_id)?;
        let entry = page.remove(producer_id)?;
        self.len -= 1;
        if page.len() == 0 {
            self.remove_page(first_id);
        }
        Some(entry)
    }

    /// Adds producers that are not idle yet. `entries` must be in ascending order of id. A page gets at most
    /// `page_rows` rows.
    pub(super) fn insert(&mut self, entries: &[(ProducerId, StateEntry)], page_rows: usize) {
        self.insert_rows(&IdleRow::of_entries(entries, &mut Vec::new()), page_rows);
    }

    /// Removes the expired producers of up to [`EXPIRATION_PAGES`] pages, starting at `from`. Returns the id to
    /// continue from, or `None` after the last page. If `is_expired` holds for a timestamp, it must hold for all
    /// earlier ones.
    pub(super) fn remove_expired(
        &mut self,
        from: ProducerId,
        is_expired: impl Fn(i64) -> bool,
        page_rows: usize,
    ) -> Option<ProducerId> {
        // Start with the page that contains `from`, because pages may have been merged since the last step.
        let from = self.pages.range(..=from).next_back().map_or(from, |(first_id, _)| *first_id);
        let mut later = self.pages.range(from..).map(|(_, page)| page);
        let affected = later.by_ref().take(EXPIRATION_PAGES).filter(|page| is_expired(page.min_timestamp));
        let affected = Vec::from_iter(affected.map(|page| page.first_id));
        let next = later.next().map(|page| page.first_id);

        let removed = Vec::from_iter(affected.into_iter().map(|first_id| self.remove_page(first_id)));
        let partly_expired = removed.iter().filter(|page| !is_expired(page.max_timestamp));
        let kept = partly_expired.flat_map(Page::rows).filter(|row| !is_expired(row.last_timestamp));
        // The remaining rows join the neighbouring pages, so that expiration leaves no nearly empty pages.
        self.insert_rows(&Vec::from_iter(kept), page_rows);
        next
    }

    /// Merges rows, in ascending order of id, into the pages that they belong to. Splits an overfull page evenly.
    fn insert_rows(&mut self, mut rows: &[IdleRow<'_>], page_rows: usize) {
        while let Some(first) = rows.first() {
            let RowPlacement { page, end } = self.place_of(first.producer_id);
            let count = end.map_or(rows.len(), |end| rows.partition_point(|row| row.producer_id < end));

            let old = page.map(|first_id| self.remove_page(first_id));
            let mut merged = Vec::with_capacity(page_rows + count);
            merged.extend(old.iter().flat_map(Page::rows));
            merged.extend_from_slice(&rows[..count]);
            // The stable sort merges two ascending runs in linear time.
            merged.sort_by_key(|row| row.producer_id);

            let pages = merged.len().div_ceil(page_rows);
            for part in merged.chunks(merged.len().div_ceil(pages)) {
                self.add_page(Page::new(part));
            }
            rows = &rows[count..];
        }
    }

    /// Finds the place for a new row.
    fn place_of(&self, producer_id: ProducerId) -> RowPlacement {
        let page_after = |id| self.pages.range((Excluded(id), Unbounded)).next().map(|(first, _)| *first);
        let block_before = self.unread.range(..producer_id).next_back().map(|(first, _)| *first);
        let block_after = self.unread.range(producer_id..).next().map(|(first, _)| *first);

        // A page must not grow across an unread block, so the row can only join a page between those two blocks.
        let is_reachable = |first_id: &ProducerId| {
            block_before.is_none_or(|block| block < *first_id)
                && block_after.is_none_or(|block| *first_id < block)
        };
        let page_before = self.page_of(producer_id).map(|page| page.first_id).filter(is_reachable);
        // If no reachable page starts at or below the id, the row joins the next one.
        let page = page_before.or_else(|| page_after(producer_id).filter(is_reachable));
        let end = page.and_then(page_after).filter(is_reachable).or(block_after);
        RowPlacement { page, end }
    }

    fn add_page(&mut self, page: Page) {
        self.len += page.len();
        self.stored_bytes += page.stored_bytes();
        let replaced = self.pages.insert(page.first_id, page);
        assert!(replaced.is_none(), "pages must not overlap");
    }

    fn remove_page(&mut self, first_id: ProducerId) -> Page {
        let page = self.pages.remove(&first_id).expect("the page was just found");
        self.len -= page.len();
        self.stored_bytes -= page.stored_bytes();
        page
    }
}
