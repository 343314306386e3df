//! A tree of blocks in a checkpoint file, for sorted data. Lookups read it block by block, so opening the file reads
//! only the header.
//!
//! A *leaf* holds sorted data. An inner block holds references to other blocks, and so does the *root*, which is in the
//! file's header. A reference includes the checksum of its block. So the header's checksum covers the whole tree, and a
//! block from another file or position is rejected.
//!
//! ```text
//! │ header, with the root │ blocks, each after its children │
//!
//! reference   position after the header u64 │ length u32 │ CRC-32C u32 │ height u8, 0 for a leaf │ summary
//! ```
//!
//! Blocks are copied by positioned reads, not mapped. So a lookup reads only the pages that it needs, a read of all
//! leaves gets the kernel's read-ahead, and a bad sector is an error that the caller can handle with a rebuild.
//!
//! The checkpoints of hash tables use [fixed blocks](super::blocks) instead. Their lookups compute a position, so
//! fixed-size blocks suffice. Sorted data of variable size needs the summaries of this tree to find its block.

use std::fmt::{self, Debug};
use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};

use bytes::{Buf, BufMut};

use crate::sys::io::storage::read_full_at;
use crate::sys::io::{Region, StorageFile};
use crate::sys::machine::crc::crc32c;
use crate::sys::threshold::Threshold;

/// A block ends once it has this size. The values in brackets are alternatives for tests.
pub(crate) const BLOCK_BYTES: Threshold<usize> = Threshold::new(4 << 10, &[1, 200]);
/// A tree of up to this size is read at once, instead of block by block.
pub(crate) const SMALL_TREE_BYTES: Threshold<u64> = Threshold::new(32 << 10, &[0, 1]);
/// A disk transfers about this much in the time of one random read.
pub(crate) const BYTES_PER_SEEK: u64 = 64 << 10;

/// The data of a leaf, in memory.
pub(crate) trait Leaf: Sized {
    type Summary: Summary;

    /// Parses a leaf whose checksum the caller has verified.
    fn parse(bytes: Region) -> Option<Self>;
}

/// The facts about a block's data that are stored in its reference, such as its range of keys. They guide a lookup to
/// the right block.
pub(crate) trait Summary: Clone + Debug {
    fn write(&self, out: &mut Vec<u8>);

    /// Takes a summary off the front of `bytes`.
    fn read(bytes: &mut &[u8]) -> Option<Self>;

    /// Extends this summary to cover the next block.
    fn extend(&mut self, next: &Self);
}

/// The place, checksum and summary of a block.
#[derive(Clone, Debug)]
pub(crate) struct Reference<S> {
    pub(super) position: u64,
    pub(super) len: u32,
    pub(super) crc: u32,
    pub(super) height: u8,
    pub(super) summary: S,
}

impl<S: Summary> Reference<S> {
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.put_u64(self.position);
        out.put_u32(self.len);
        out.put_u32(self.crc);
        out.put_u8(self.height);
        self.summary.write(out);
    }

    fn read(bytes: &mut &[u8]) -> Option<Self> {
        Some(Self {
            position: bytes.try_get_u64().ok()?,
            len: bytes.try_get_u32().ok()?,
            crc: bytes.try_get_u32().ok()?,
            height: bytes.try_get_u8().ok()?,
            summary: S::read(bytes)?,
        })
    }
}

/// A block of the tree. Its content is read on first use, and then stays in memory for everything that shares the
/// block.
pub(crate) struct TreeBlock<L: Leaf> {
    pub(super) reference: Reference<L::Summary>,
    pub(super) content: OnceLock<Content<L>>,
}

/// The children of the root or of an inner block, in order.
pub(crate) type Blocks<L> = Vec<Arc<TreeBlock<L>>>;

pub(crate) enum Content<L: Leaf> {
    Leaf(L),
    Inner(Blocks<L>),
}

impl<L: Leaf> Debug for TreeBlock<L> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.reference.fmt(f)
    }
}

impl<L: Leaf> TreeBlock<L> {
    /// Parses a root, whose checksum the caller has verified.
    pub(crate) fn parse_root(bytes: &[u8]) -> Option<Blocks<L>> {
        // The root has no stored height, so its children may have any height below the maximum.
        let root_height = u8::MAX;
        Self::parse_below(root_height, bytes)
    }

    /// Parses the children of a block of this height.
    fn parse_below(height: u8, mut bytes: &[u8]) -> Option<Blocks<L>> {
        let mut blocks = Vec::new();
        while !bytes.is_empty() {
            // A child must be lower than its parent, so that every descent ends even in a corrupt file.
            let reference = Reference::read(&mut bytes).filter(|child| child.height < height)?;
            blocks.push(Arc::new(Self { reference, content: OnceLock::new() }));
        }
        Some(blocks)
    }

    pub(crate) fn summary(&self) -> &L::Summary {
        &self.reference.summary
    }

    /// The size of the block in a file.
    pub(crate) fn bytes(&self) -> usize {
        self.reference.len as usize
    }

    pub(crate) fn is_leaf(&self) -> bool {
        self.reference.height == 0
    }

    pub(crate) fn position(&self) -> u64 {
        self.reference.position
    }

    /// `None` until the block has been read.
    pub(crate) fn content(&self) -> Option<&Content<L>> {
        self.content.get()
    }

    /// Reads and checks the block, unless that has been done.
    ///
    /// # Errors
    /// `InvalidData` if the block is damaged, or any I/O error.
    pub(crate) fn read(&self, source: &BlockSource) -> io::Result<&Content<L>> {
        if let Some(content) = self.content() {
            return Ok(content);
        }
        let Reference { position, len, crc, height, .. } = self.reference;
        let damaged = |reason| io::Error::new(ErrorKind::InvalidData, format!("block {position} {reason}"));
        let bytes = source.read(position, len)?.ok_or_else(|| damaged("is truncated"))?;
        if crc32c(&bytes) != crc {
            return Err(damaged("has a wrong checksum"));
        }
        let content = match height {
            0 => L::parse(bytes).map(Content::Leaf),
            _ => Self::parse_below(height, &bytes).map(Content::Inner),
        };
        let content = content.ok_or_else(|| damaged("is malformed"))?;
        Ok(self.content.get_or_init(|| content))
    }

    /// Gives an unreadable block the data that the caller has rebuilt for it. Even an inner block then holds its data
    /// directly, like a leaf.
    pub(crate) fn set_rebuilt(&self, data: L) -> &Content<L> {
        self.content.get_or_init(|| Content::Leaf(data))
    }
}

/// The bytes of a tree's blocks.
pub(crate) struct BlockSource {
    file: Box<dyn StorageFile>,
    /// The position after the header.
    start: u64,
    /// The bytes from there to the end of the file.
    len: u64,
}

impl BlockSource {
    /// The blocks of a file whose header ends at `start`.
    pub(crate) fn of_file(file: Box<dyn StorageFile>, start: u64) -> io::Result<Self> {
        let len = file.size()?.saturating_sub(start);
        Ok(Self { file, start, len })
    }

    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Reads a range, or returns `None` if it extends past the end of the file.
    pub(super) fn read(&self, position: u64, len: u32) -> io::Result<Option<Region>> {
        if position.saturating_add(len.into()) > self.len {
            return Ok(None);
        }
        let mut bytes = vec![0; len as usize];
        let is_whole = read_full_at(&*self.file, self.start + position, &mut bytes)? == bytes.len();
        Ok(is_whole.then(|| Region::from(bytes)))
    }
}

/// Encodes a tree from its leaves.
pub(crate) struct TreeWriter<S> {
    /// The position at which `blocks` will be stored.
    start: u64,
    blocks: Vec<u8>,
    /// The blocks that have no parent yet.
    level: Vec<Reference<S>>,
}

/// A tree as it is written to a file.
pub(crate) struct EncodedTree {
    /// The root, which goes into the header.
    pub(crate) root: Vec<u8>,
    /// The new blocks.
    pub(crate) blocks: Vec<u8>,
}

impl<S: Summary> TreeWriter<S> {
    /// Creates a writer whose first new block will be stored at position `start`.
    pub(crate) fn at(start: u64) -> Self {
        Self { start, blocks: Vec::new(), level: Vec::new() }
    }

    /// Adds the next leaf, which has less than 4 GiB.
    pub(crate) fn push(&mut self, summary: S, leaf: &[u8]) -> &Reference<S> {
        let leaf_height = 0;
        self.push_block(leaf_height, summary, leaf);
        self.level.last().expect("it was just pushed")
    }

    /// Adds a leaf that the file has already.
    pub(crate) fn push_stored(&mut self, leaf: Reference<S>) {
        self.level.push(leaf);
    }

    /// Adds levels of inner blocks until the top level is small enough to be the root.
    pub(crate) fn finish(mut self) -> EncodedTree {
        loop {
            let mut root = Vec::new();
            self.level.iter().for_each(|reference| reference.write(&mut root));
            if self.level.len() <= 1 || root.len() <= BLOCK_BYTES.get() {
                return EncodedTree { root, blocks: self.blocks };
            }
            self.add_level();
        }
    }

    /// Groups the current level under new parents. Every parent but the last has at least two children, so the levels
    /// shrink.
    fn add_level(&mut self) {
        let mut children = std::mem::take(&mut self.level).into_iter();
        while let Some(first) = children.next() {
            let mut bytes = Vec::new();
            first.write(&mut bytes);
            let mut summary = first.summary;
            for child in children.by_ref() {
                child.write(&mut bytes);
                summary.extend(&child.summary);
                if bytes.len() >= BLOCK_BYTES.get() {
                    break;
                }
            }
            self.push_block(first.height + 1, summary, &bytes);
        }
    }

    fn push_block(&mut self, height: u8, summary: S, bytes: &[u8]) {
        let position = self.start + self.blocks.len() as u64;
        let len = u32::try_from(bytes.len()).expect("a block ends after the item that fills it");
        self.level.push(Reference { position, len, crc: crc32c(bytes), height, summary });
        self.blocks.extend_from_slice(bytes);
    }
}
