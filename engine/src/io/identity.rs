//! Identifies a file independently of its name, so that readers and checkpoints notice when it was replaced.

use std::any::Any;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use crate::machine::mapping::InodeWatch;

/// The identity of a file. It survives renames and appends, and holds no descriptor.
#[derive(Clone, Debug)]
pub struct FileId {
    kind: FileIdKind,
    /// The file's length when the identity was read. It is not part of the identity.
    len: Option<u64>,
}

#[derive(Clone, Debug)]
enum FileIdKind {
    /// Device, inode number and birth time. The birth time detects inode reuse.
    Inode((u64, u64, Option<SystemTime>)),
    /// A file of an in-memory storage. The weak reference keeps its address from being reused. The second field is the
    /// [persistent](FileId::persistent) identity of a file that has the same bytes, such as an overlay's base file.
    Memory(Weak<dyn Any + Send + Sync>, Option<[u64; 2]>),
}

impl FileId {
    pub(super) fn in_memory<T: Any + Send + Sync>(inode: &Arc<T>) -> Self {
        Self::in_overlay(inode, None)
    }

    /// The identity of an in-memory file with a simulated birth time, which must be unique within the storage.
    pub(super) fn in_memory_since<T: Any + Send + Sync>(inode: &Arc<T>, birth: Option<u64>) -> Self {
        Self {
            kind: FileIdKind::Memory(Arc::<T>::downgrade(inode), birth.map(|birth| [birth, birth])),
            len: None,
        }
    }

    /// The identity of an overlay's file. `base` identifies the file below the overlay, if the overlay's file is an
    /// unchanged prefix of it.
    pub(super) fn in_overlay<T: Any + Send + Sync>(inode: &Arc<T>, base: Option<Self>) -> Self {
        let content = base.and_then(|base| base.of_content());
        Self { kind: FileIdKind::Memory(Arc::<T>::downgrade(inode), content), len: None }
    }

    /// The [persistent](Self::persistent) identity of the file that holds the bytes: this file, or the file below an
    /// overlay.
    pub(crate) fn of_content(&self) -> Option<[u64; 2]> {
        match self.kind {
            FileIdKind::Inode(_) => self.persistent(),
            FileIdKind::Memory(_, base) => base,
        }
    }

    /// Like [`of_content`](Self::of_content), but uses a birth time of 0 where the file system has none. The inode
    /// number alone usually tells a copy from its original, but a copy may reuse the inode of a deleted original.
    pub(crate) fn of_original(&self) -> Option<[u64; 2]> {
        match self.kind {
            FileIdKind::Inode((_, inode, _)) => self.persistent().or(Some([inode, 0])),
            FileIdKind::Memory(_, base) => base,
        }
    }

    /// The inode number and the birth time in ns, if known. Unlike the device number, they survive a reboot.
    pub(crate) fn persistent(&self) -> Option<[u64; 2]> {
        let FileIdKind::Inode((_, inode, Some(born))) = self.kind else { return None };
        let nanos = born.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_nanos() as u64;
        (nanos > 0).then_some([inode, nanos])
    }

    /// Watches an open file of the operating system.
    pub(super) fn watch(&self) -> Option<InodeWatch> {
        let FileIdKind::Inode((device, inode, _)) = self.kind else { return None };
        Some(InodeWatch::new((device, inode)))
    }

    /// The file's length when the identity was read, if that is known.
    pub(crate) fn len_then(&self) -> Option<u64> {
        self.len
    }

    /// Whether a later file cannot have the same identity.
    pub(crate) fn is_unique(&self) -> bool {
        !matches!(self.kind, FileIdKind::Inode((_, _, None)))
    }
}

impl From<&Metadata> for FileId {
    fn from(metadata: &Metadata) -> Self {
        let kind = FileIdKind::Inode((metadata.dev(), metadata.ino(), metadata.created().ok()));
        Self { kind, len: Some(metadata.len()) }
    }
}

impl PartialEq for FileId {
    fn eq(&self, other: &Self) -> bool {
        match (&self.kind, &other.kind) {
            (FileIdKind::Inode(one), FileIdKind::Inode(other)) => one == other,
            (FileIdKind::Memory(one, _), FileIdKind::Memory(other, _)) => one.ptr_eq(other),
            _ => false,
        }
    }
}

impl Eq for FileId {}

/// The cause of an [`io::Error`] for a file that is no longer the one that was listed.
#[derive(Debug, thiserror::Error)]
#[error("it was replaced or deleted after it was listed")]
pub(crate) struct FileChanged;

impl FileChanged {
    pub(crate) fn error() -> io::Error {
        io::Error::other(Self)
    }

    pub(crate) fn caused(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<Self>())
    }
}
