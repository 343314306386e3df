//! The idle producers of a partition, in encoded pages. Every change rewrites only the pages that it affects.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use super::entry::Entry;
use super::page::{Page, Row};
use crate::types::ProducerId;

/// Pages that one step of expiration examines.
const EXPIRATION_PAGES: usize = 256;

#[derive(Clone, Debug, Default)]
pub(crate) struct IdleProducers {
    /// By first id. No page is empty, and their ranges of ids do not overlap.
    pages: BTreeMap<ProducerId, Page>,
    len: usize,
    stored_bytes: usize,
}

impl IdleProducers {
    /// Reads what [`write`](Self::write) has written. The caller has verified its checksum.
    pub(crate) fn parse(mut bytes: &[u8]) -> Option<Self> {
        let mut idle = Self::default();
        let mut last_id = None;
        while !bytes.is_empty() {
            let page = Page::read(&mut bytes)?;
            if Some(page.first_id) <= last_id || page.last_id < page.first_id || page.len() == 0 {
                return None;
            }
            last_id = Some(page.last_id);
            idle.add_page(page);
        }
        Some(idle)
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.reserve(self.stored_bytes);
        self.pages().for_each(|page| page.write(out));
    }

    /// The number of bytes that [`write`](Self::write) appends.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.stored_bytes
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// In ascending order.
    pub(super) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.pages.values()
    }

    /// The only page that can have the producer.
    pub(super) fn page_of(&self, producer_id: ProducerId) -> Option<&Page> {
        self.pages.range(..=producer_id).next_back().map(|(_, page)| page)
    }

    #[inline(never)]
    pub(super) fn get(&self, producer_id: ProducerId) -> Option<Entry> {
        self.page_of(producer_id)?.get(producer_id)
    }

    pub(super) fn remove(&mut self, producer_id: ProducerId) -> Option<Entry> {
        let (&first_id, page) = self.pages.range_mut(..=producer_id).next_back()?;
        let entry = page.remove(producer_id)?;
        self.len -= 1;
        if page.len() == 0 {
            self.remove_page(first_id);
        }
        Some(entry)
    }

    /// Adds producers that are not present, given by ascending id. A page gets at most `page_rows` of them.
    pub(super) fn insert(&mut self, entries: &[(ProducerId, Entry)], page_rows: usize) {
        self.insert_rows(&Row::of_entries(entries, &mut Vec::new()), page_rows);
    }

    /// Removes the expired producers of a bounded number of pages, and returns the id to continue from. If a timestamp
    /// has expired, so must all earlier ones.
    pub(super) fn remove_expired(
        &mut self,
        from: ProducerId,
        is_expired: impl Fn(i64) -> bool,
        page_rows: usize,
    ) -> Option<ProducerId> {
        // Pages may have been merged since the last step.
        let from = self.page_of(from).map_or(from, |page| page.first_id);
        let mut later = self.pages.range(from..).map(|(_, page)| page);
        let affected = later.by_ref().take(EXPIRATION_PAGES).filter(|page| is_expired(page.min_timestamp));
        let affected = Vec::from_iter(affected.map(|page| page.first_id));
        let next = later.next().map(|page| page.first_id);
        let removed = Vec::from_iter(affected.into_iter().map(|first_id| self.remove_page(first_id)));
        let mixed = removed.iter().filter(|page| !is_expired(page.max_timestamp));
        let kept = mixed.flat_map(Page::rows).filter(|row| !is_expired(row.last_timestamp));
        // They join their neighbours, so that expiration leaves no nearly empty pages.
        self.insert_rows(&Vec::from_iter(kept), page_rows);
        next
    }

    fn insert_rows(&mut self, mut rows: &[Row<'_>], page_rows: usize) {
        while let Some(first) = rows.first() {
            // An id below all others joins the first page.
            let target = self.page_of(first.producer_id).or_else(|| self.pages().next());
            let target = target.map(|page| page.first_id);
            let next = target.and_then(|id| self.pages.range((Excluded(id), Unbounded)).next());
            let count =
                next.map_or(rows.len(), |(next, _)| rows.partition_point(|row| row.producer_id < *next));
            let old = target.map(|first_id| self.remove_page(first_id));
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
