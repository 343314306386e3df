//! Reads an index file without its padding. That of an active segment is preallocated, by default to 10 MiB.

use std::io;
use std::path::Path;

use crate::io::storage::read_full_at;
use crate::io::{Storage, StorageFile};

/// The start of an offset or time index.
#[derive(Debug, Default)]
pub(crate) struct StoredIndex {
    /// Has at least the entries before the first one that is all zeros. No later entry is valid.
    pub(crate) bytes: Vec<u8>,
    /// The size with the padding.
    pub(crate) padded_len: usize,
}

impl StoredIndex {
    /// Reads from the first `bytes_max` bytes of a file whose entries have `N` bytes.
    pub(crate) fn read<const N: usize>(
        storage: &dyn Storage,
        path: &Path,
        bytes_max: usize,
    ) -> io::Result<Self> {
        let file = storage.open(path)?;
        let padded_len = file.size()?.min(bytes_max as u64) as usize;
        let mut bytes = vec![0; N * entries_before_padding::<N>(&*file, padded_len / N)?];
        let read = read_full_at(&*file, 0, &mut bytes)?;
        bytes.truncate(read);
        Ok(Self { bytes, padded_len })
    }
}

/// A binary search. It starts with the last of `count` entries, because most files have no padding.
fn entries_before_padding<const N: usize>(file: &dyn StorageFile, count: usize) -> io::Result<usize> {
    let mut low = 0;
    let mut high = count;
    let mut probe = count.saturating_sub(1);
    while low < high {
        let mut entry = [0; N];
        read_full_at(file, (probe * N) as u64, &mut entry)?;
        if entry == [0; N] {
            high = probe;
        } else {
            low = probe + 1;
        }
        probe = low.midpoint(high);
    }
    Ok(high)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::memory::MemoryStorage;

    #[test]
    fn with_any_pattern_of_zero_entries_the_read_ends_before_one_and_has_no_padding() {
        let storage = MemoryStorage::new();
        let path = Path::new("/log/0.index");
        for count in 0..8 {
            for pattern in 0..1_u8 << count {
                let entries = Vec::from_iter((0..count).map(|number| [0, pattern >> number & 1]));
                storage.write(path, entries.concat());
                let stored = StoredIndex::read::<2>(&storage, path, 100).unwrap();
                let (read, rest) = entries.split_at(stored.bytes.len() / 2);
                assert_eq!(stored.bytes, read.concat());
                assert_eq!(stored.padded_len, 2 * count);
                assert_ne!(read.last(), Some(&[0, 0]), "{entries:?}");
                assert_ne!(rest.first(), Some(&[0, 1]), "{entries:?}");
            }
        }
    }
}
