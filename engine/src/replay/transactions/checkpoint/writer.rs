//! Builds an index checkpoint in memory: its header, the copies of unfinished transactions' records, and its hash
//! table.

use super::header::{IndexHeader, IndexSection, is_final};
use super::image::StoredRecord;
use super::table::{BLOCK_LEN, IdLocation, Layout, SlotBlock};
use crate::sys::machine::crc::crc32c;

/// Collects the newest record of each id.
pub(crate) struct ImageWriter {
    /// The caller fills in the offsets, counters and segments.
    pub(crate) header: IndexHeader,
    /// The copied records, by state code.
    sections: [Vec<u8>; 8],
    table: Vec<SlotBlock>,
}

impl ImageWriter {
    /// Prepares for these records; `None` if the format cannot address them.
    pub(crate) fn new(locations: &[IdLocation]) -> Option<Self> {
        let layout = Layout::new(locations)?;
        let table = vec![[0; BLOCK_LEN]; layout.blocks as usize];
        Some(Self {
            header: IndexHeader { layout, ..IndexHeader::default() },
            sections: Default::default(),
            table,
        })
    }

    /// Adds the next record in log order. `id` is its canonical id, with any malformed UTF-8 replaced.
    pub(crate) fn push(&mut self, id: &[u8], location: IdLocation, record: StoredRecord<'_>) {
        self.header.layout.insert(&mut self.table, id, location);
        self.header.ids[location.state as usize] += 1;
        self.header.live_bytes += u64::from(record.stored_bytes);
        if !is_final(location.state) {
            record.encode(&mut self.sections[location.state as usize]);
        }
    }

    /// Returns the bytes of the file.
    pub(crate) fn finish(self) -> Vec<u8> {
        let Self { mut header, sections, mut table } = self;
        header.sections = sections
            .each_ref()
            .map(|section| IndexSection { len: section.len() as u64, crc: crc32c(section) });
        header.layout.seal(&mut table);

        let mut file = header.encode();
        sections.into_iter().for_each(|section| file.extend(section));
        file.resize(file.len().next_multiple_of(BLOCK_LEN), 0);
        file.extend_from_slice(table.as_flattened());
        file
    }
}
