//! Reads an index file without its padding. An active segment's index files are preallocated with zeros, by default to
//! 10 MiB, so a binary search for the end is cheaper than reading the whole file.

use std::io;
use std::path::Path;

use crate::sys::io::storage::{read_full_at, size_within};
use crate::sys::io::{Storage, StorageFile};

/// The start of an offset or time index.
#[derive(Debug, Default)]
pub(crate) struct StoredIndex {
    /// At least the entries before the first all-zero entry. A damaged file may give more, which are not valid.
    pub(crate) bytes: Vec<u8>,
    /// The size with the padding.
    pub(crate) padded_len: usize,
}

impl StoredIndex {
    /// Reads a file whose entries have `N` bytes. Refuses a file that is larger than `bytes_max`.
    pub(crate) fn read<const N: usize>(
        storage: &dyn Storage,
        path: &Path,
        bytes_max: usize,
    ) -> io::Result<Self> {
        let file = storage.open(path)?;
        Self::of::<N>(&*file, size_within(&*file, bytes_max)?)
    }

    /// Reads from the first `len` bytes of a file of any size.
    pub(crate) fn read_prefix<const N: usize>(
        storage: &dyn Storage,
        path: &Path,
        len: usize,
    ) -> io::Result<Self> {
        let file = storage.open(path)?;
        Self::of::<N>(&*file, file.size()?.min(len as u64) as usize)
    }

    /// Reads the first `padded_len` bytes of a file, without the all-zero entries at their end.
    fn of<const N: usize>(file: &dyn StorageFile, padded_len: usize) -> io::Result<Self> {
        let entries = count_while(file, padded_len / N, |entry: &[u8; N]| *entry != [0; N])?;
        let mut bytes = vec![0; N * entries];
        let read = read_full_at(file, 0, &mut bytes)?;
        bytes.truncate(read);
        Ok(Self { bytes, padded_len })
    }
}

/// Counts the leading entries for which `passes` is true, by a binary search over `count` entries. The search tries the
/// last entry first, because most files have no padding.
///
/// The last call of `passes` that returns true is for the last counted entry, so a caller can keep that entry.
pub(crate) fn count_while<const N: usize>(
    file: &dyn StorageFile,
    count: usize,
    mut passes: impl FnMut(&[u8; N]) -> bool,
) -> io::Result<usize> {
    let mut low = 0;
    let mut high = count;
    let mut probe = count.saturating_sub(1);
    while low < high {
        let mut entry = [0; N];
        read_full_at(file, (probe * N) as u64, &mut entry)?;
        if passes(&entry) {
            low = probe + 1;
        } else {
            high = probe;
        }
        probe = low.midpoint(high);
    }
    Ok(high)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sys::io::memory::MemoryStorage;

    #[test]
    fn a_file_over_the_limit_is_refused_but_its_prefix_can_be_read() {
        let storage = MemoryStorage::new();
        let path = Path::new("/log/0.index");
        storage.write(path, [1, 2, 3, 4]);
        assert_eq!(StoredIndex::read::<2>(&storage, path, 4).unwrap().bytes, [1, 2, 3, 4]);
        let refusal = StoredIndex::read::<2>(&storage, path, 3).unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::FileTooLarge);
        assert_eq!(StoredIndex::read_prefix::<2>(&storage, path, 3).unwrap().bytes, [1, 2]);
    }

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
