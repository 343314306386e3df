//! Selects rows, formats them in parallel one page at a time, and writes the pages in order.
//!
//! Memory is bounded by the selected entries of about one partition per thread, plus a few pages per thread.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use crossbeam::channel::{Receiver, bounded};
use rayon::ThreadPool;
use rayon::prelude::*;
use redrive::Error;
use redrive::replay::{EntryRef, PartitionMap, SortedEntries};

use crate::failure::check_interrupt;
use crate::input::load::Load;

/// The rows of a page. In text output each page is a table with its own column widths.
const PAGE_ROWS: usize = 1000;
/// The number of pages per thread that may be formatted ahead of the writer.
const PAGES_AHEAD: usize = 8;

/// Consecutive rows, possibly from several partitions.
#[derive(Default)]
pub(super) struct Page {
    /// The number of rows on earlier pages.
    pub(super) first_row: usize,
    parts: Vec<PagePart>,
}

/// The rows of a page that come from one partition.
struct PagePart {
    partition: i32,
    /// All selected entries of the partition, which several pages may share.
    entries: Arc<SortedEntries>,
    /// The indexes of the entries that are on this page.
    range: Range<usize>,
}

impl Page {
    /// Returns each row's partition and entry.
    pub(super) fn rows(&self) -> impl Iterator<Item = (i32, EntryRef<'_>)> {
        self.parts.iter().flat_map(|PagePart { partition, entries, range }| {
            entries.range(range.clone()).map(|entry| (*partition, entry))
        })
    }
}

/// Writes up to `limit` rows and returns their number. Ctrl-C gives an `Interrupted` error.
///
/// `select` returns the entries to list from one partition's map of ids, and `format` appends a page to a buffer.
pub(super) fn write(
    out: &mut dyn Write,
    load: &Load,
    pool: &ThreadPool,
    limit: usize,
    select: impl Fn(&PartitionMap) -> Result<SortedEntries, Error> + Sync,
    format: impl Fn(&Page, &mut Vec<u8>) -> io::Result<()> + Sync,
) -> io::Result<usize> {
    let threads = pool.current_num_threads();
    let format = &format;
    let stop_if_interrupted =
        || check_interrupt(&load.cancel).map_err(|_| io::Error::from(io::ErrorKind::Interrupted));
    // Waits for a formatted page and writes it. Returns the page's buffer for reuse.
    let mut write_page = |page: Receiver<io::Result<Vec<u8>>>| -> io::Result<Vec<u8>> {
        stop_if_interrupted()?;
        let mut buffer = page.recv().map_err(io::Error::other)??;
        out.write_all(&buffer)?;
        buffer.clear();
        Ok(buffer)
    };

    pool.in_place_scope_fifo(|scope| {
        let mut in_flight = VecDeque::new();
        // Starts formatting a page. If the queue is full, it first writes the oldest page, and reuses that buffer.
        let mut submit = |page: Page| -> io::Result<()> {
            let oldest = if in_flight.len() == threads * PAGES_AHEAD { in_flight.pop_front() } else { None };
            let mut buffer = match oldest {
                Some(oldest) => write_page(oldest)?,
                None => Vec::new(),
            };
            let (sender, receiver) = bounded(1);
            in_flight.push_back(receiver);
            scope.spawn_fifo(move |_| {
                let formatted = format(&page, &mut buffer).map(|()| buffer);
                // If a write has failed, the receiver is gone and the page is no longer needed.
                drop(sender.send(formatted));
            });
            Ok(())
        };

        // Only as many partitions as there are threads are selected at a time, which bounds the memory.
        let mut page = Page::default();
        let mut rows = 0;
        for group in load.numbered_maps().chunks(threads) {
            stop_if_interrupted()?;
            if rows == limit {
                break;
            }
            let selected: Vec<_> =
                pool.install(|| group.par_iter().map(|map| load.read_map(*map, &select)).collect());
            for ((partition, _), entries) in group.iter().zip(selected) {
                let entries = Arc::new(entries.map_err(io::Error::other)?);
                // Spread the partition's entries over pages, and submit each page when it is full.
                let mut remaining = 0..entries.len().min(limit - rows);
                while !remaining.is_empty() {
                    let free_rows = PAGE_ROWS - rows % PAGE_ROWS;
                    let taken = remaining.len().min(free_rows);
                    let range = remaining.start..remaining.start + taken;
                    page.parts.push(PagePart { partition: *partition, entries: Arc::clone(&entries), range });
                    remaining.start += taken;
                    rows += taken;
                    if rows.is_multiple_of(PAGE_ROWS) {
                        submit(mem::replace(&mut page, Page { first_row: rows, parts: Vec::new() }))?;
                    }
                }
            }
        }

        if !page.parts.is_empty() {
            submit(page)?;
        }
        in_flight.into_iter().try_for_each(|page| write_page(page).map(drop))?;
        Ok(rows)
    })
}
