//! The counts of records that a table's scan keeps, from which a user can see how much of the log is live.

/// Counts of the records that a table has read. It reads those that its isolation level shows, at or above the log
/// start offset.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableCounts {
    /// All of them, including superseded records, tombstones and records without a key.
    pub records: u64,
    /// Records with a key and without a value.
    pub tombstones: u64,
    /// Records without a key, which the table skips.
    pub keyless_records: u64,
    /// The size of all records in bytes, decompressed and without batch headers.
    pub record_bytes: u64,
    /// Records of aborted transactions that `read_committed` hides. No other count includes them.
    pub aborted_records: u64,
}

impl TableCounts {
    /// Adds the counts of another part of the log, or of another partition.
    #[inline]
    pub fn add(&mut self, other: &Self) {
        self.records += other.records;
        self.tombstones += other.tombstones;
        self.keyless_records += other.keyless_records;
        self.record_bytes += other.record_bytes;
        self.aborted_records += other.aborted_records;
    }
}
