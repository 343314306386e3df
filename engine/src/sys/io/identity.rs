//! Identifies a file independently of its name, so that readers and checkpoints notice when it was replaced.
//!
//! An identity can be compared only within one process. A checkpoint instead stores the *persistent* identity, which is
//! the inode number and the birth time in ns, and which survives a reboot.

use std::any::Any;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use crate::sys::machine::mapping::InodeWatch;

/// The identity of a file. It survives renames and appends, and holds no descriptor.
#[derive(Clone, Debug)]
pub struct FileId {
    kind: FileIdKind,
    /// The file's length when the identity was read. It is not part of the identity.
    len: Option<u64>,
}

#[derive(Clone, Debug)]
enum FileIdKind {
    /// A file of the operating system.
    Inode(InodeIdentity),
    /// A file of an in-memory storage, identified by the address of its inode.
    Memory {
        /// The weak reference keeps the address from being reused.
        inode: Weak<dyn Any + Send + Sync>,
        /// The persistent identity of a file that has the same bytes, such as an overlay's base file.
        content_id: Option<[u64; 2]>,
        /// The number of the simulated process that has read the identity.
        process: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct InodeIdentity {
    device: u64,
    number: u64,
    /// The birth time, if the file system records one. It tells apart two files that had the same inode number.
    birth: Option<SystemTime>,
}

impl FileId {
    /// The identity of an in-memory file. Its simulated birth time, if it has one, must be unique within the storage.
    pub(super) fn in_memory<T: Any + Send + Sync>(inode: &Arc<T>, birth: Option<u64>, process: u64) -> Self {
        // There is no inode number, so the unique birth time serves as one too.
        let content_id = birth.map(|birth| [birth, birth]);
        Self {
            kind: FileIdKind::Memory { inode: Arc::<T>::downgrade(inode), content_id, process },
            len: None,
        }
    }

    /// The identity of an overlay's file. `base` identifies the file below the overlay, if the overlay's file is an
    /// unchanged prefix of it.
    pub(super) fn in_overlay<T: Any + Send + Sync>(inode: &Arc<T>, base: Option<Self>) -> Self {
        let content_id = base.and_then(|base| base.content_id());
        Self {
            kind: FileIdKind::Memory { inode: Arc::<T>::downgrade(inode), content_id, process: 0 },
            len: None,
        }
    }

    /// The [persistent](Self::persistent) identity of the file that holds the bytes: this file, or the file below an
    /// overlay. A checkpoint recognizes its segments by it.
    pub(crate) fn content_id(&self) -> Option<[u64; 2]> {
        match self.kind {
            FileIdKind::Inode(_) => self.persistent(),
            FileIdKind::Memory { content_id, .. } => content_id,
        }
    }

    /// Like [`content_id`](Self::content_id), but uses a birth time of 0 where the file system has none. The inode
    /// number alone usually tells a copy from its original, but a copy may reuse the inode of a deleted original.
    /// The journal identifies its files by it.
    pub(crate) fn content_id_or_inode(&self) -> Option<[u64; 2]> {
        match self.kind {
            FileIdKind::Inode(inode) => self.persistent().or(Some([inode.number, 0])),
            FileIdKind::Memory { content_id, .. } => content_id,
        }
    }

    /// The inode number and the birth time in ns, if known. Unlike the device number, they survive a reboot.
    pub(crate) fn persistent(&self) -> Option<[u64; 2]> {
        let FileIdKind::Inode(inode) = self.kind else { return None };
        let nanos = inode.birth?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_nanos() as u64;
        (nanos > 0).then_some([inode.number, nanos])
    }

    /// Returns a watch, which tells whether this process still has the file open or mapped. An in-memory file has none.
    pub(super) fn watch(&self) -> Option<InodeWatch> {
        let FileIdKind::Inode(inode) = self.kind else { return None };
        Some(InodeWatch::new((inode.device, inode.number)))
    }

    /// Like `==`, but false across a simulated crash, which must end all that the process knew of the file.
    pub(super) fn is_same_in_process(&self, other: &Self) -> bool {
        let process = |id: &Self| match id.kind {
            FileIdKind::Inode(_) => 0,
            FileIdKind::Memory { process, .. } => process,
        };
        self == other && process(self) == process(other)
    }

    /// Whether this was an in-memory file that no longer exists.
    pub(super) fn is_gone(&self) -> bool {
        matches!(&self.kind, FileIdKind::Memory { inode, .. } if inode.strong_count() == 0)
    }

    /// The file's length when the identity was read, if that is known.
    pub(crate) fn len_then(&self) -> Option<u64> {
        self.len
    }

    /// Whether a later file cannot have the same identity.
    pub(crate) fn is_unique(&self) -> bool {
        match self.kind {
            FileIdKind::Inode(inode) => inode.birth.is_some(),
            FileIdKind::Memory { .. } => true,
        }
    }
}

impl From<&Metadata> for FileId {
    fn from(metadata: &Metadata) -> Self {
        let birth = metadata.created().ok();
        let inode = InodeIdentity { device: metadata.dev(), number: metadata.ino(), birth };
        Self { kind: FileIdKind::Inode(inode), len: Some(metadata.len()) }
    }
}

impl PartialEq for FileId {
    fn eq(&self, other: &Self) -> bool {
        match (&self.kind, &other.kind) {
            (FileIdKind::Inode(one), FileIdKind::Inode(other)) => one == other,
            (FileIdKind::Memory { inode: one, .. }, FileIdKind::Memory { inode: other, .. }) => {
                one.ptr_eq(other)
            }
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
