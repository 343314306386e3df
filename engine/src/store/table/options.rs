//! [`TableOptions`]: a table's memory limit, cache, threads and checkpoints.

/// Options for [`Topic::table_with`](crate::Topic::table_with). They are not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct TableOptions {
    pub(super) memory_bytes_max: Option<u64>,
    pub(super) cache_bytes: usize,
    pub(super) threads: usize,
    pub(super) has_checkpoints: bool,
}

impl Default for TableOptions {
    fn default() -> Self {
        Self { memory_bytes_max: None, cache_bytes: 16 << 20, threads: 0, has_checkpoints: true }
    }
}

impl TableOptions {
    /// Limits the indexes of all partitions together, without the cache. A load or read that needs more fails with
    /// [`Error::Memory`](crate::Error::Memory), and writes are unaffected. The default is no limit.
    ///
    /// The limit also covers the keys that are in several partitions. It is checked for one partition during its scan, and for
    /// the sum afterwards. Allow three times the largest index, which is copied as it grows, merges or is rebuilt. With less,
    /// reads may wait for a load. An index takes 10 to 20 bytes per key.
    pub fn memory_bytes_max(mut self, bytes: u64) -> Self {
        self.memory_bytes_max = Some(bytes);
        self
    }

    /// Sets the size of the cache for decompressed batches. Each partition gets an equal share when it is loaded. The
    /// default is 16 MiB. A `get` that misses the cache decompresses a whole batch.
    pub fn cache_bytes(mut self, bytes: usize) -> Self {
        self.cache_bytes = bytes;
        self
    }

    /// Sets the number of threads for a long scan. The default, 0, is one for each core.
    pub fn threads(mut self, threads: usize) -> Self {
        self.threads = threads;
        self
    }

    /// Sets whether checkpoints are read and written. By default they are, unless the store's
    /// `redrive.checkpoint.enable` is false.
    pub fn checkpoints(mut self, is_on: bool) -> Self {
        self.has_checkpoints = is_on;
        self
    }
}
