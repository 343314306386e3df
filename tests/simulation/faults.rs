//! The faults of the simulated disk, and the calls that each can strike.

/// A fault that strikes at a storage call of any thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// `None` stands for every call that this kind of fault can affect.
    pub(crate) call: Option<Call>,
    /// The number of such calls that succeed first.
    pub(crate) skip: u64,
    /// The number of further calls that fail, of any kind that it can affect, unless the step ends first.
    pub(crate) repeats: u64,
    /// Decides what survives a power loss.
    pub(crate) seed: u64,
}

impl Fault {
    /// A fault that strikes the next call of this kind, and only that one.
    pub(crate) fn next(kind: FaultKind, call: Call) -> Self {
        Self { kind, call: Some(call), skip: 0, repeats: 0, seed: 0 }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// One call fails with EIO.
    Io,
    /// One sync of a file fails, and its pages then look clean.
    FailedSync,
    /// One write fails after some of its bytes.
    ShortWrite,
    /// ENOSPC, once or for many calls.
    DiskFull,
    /// EMFILE, once or for many calls.
    TooManyFiles,
    Kill,
    PowerLoss,
}

/// A kind of storage call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Call {
    List,
    Resolve,
    Open,
    Read,
    Create,
    CreateDirectory,
    Write,
    /// A write of more than a sector, which a power loss tears.
    LongWrite,
    SetLen,
    Sync,
    Rename,
    Remove,
    SyncDirectory,
}

impl Call {
    pub(crate) fn is_change(self) -> bool {
        !matches!(self, Self::List | Self::Resolve | Self::Open | Self::Read)
    }

    pub(crate) fn is_sync(self) -> bool {
        matches!(self, Self::Sync | Self::SyncDirectory)
    }
}

impl FaultKind {
    pub(crate) const ALL: [Self; 7] = [
        Self::Io,
        Self::FailedSync,
        Self::ShortWrite,
        Self::DiskFull,
        Self::TooManyFiles,
        Self::Kill,
        Self::PowerLoss,
    ];

    pub(crate) fn is_crash(self) -> bool {
        matches!(self, Self::Kill | Self::PowerLoss)
    }

    /// The calls that it can affect.
    pub(crate) fn calls(self) -> &'static [Call] {
        use Call::{
            Create, CreateDirectory, List, Open, Read, Remove, Rename, Resolve, SetLen, Sync, SyncDirectory,
            Write,
        };
        match self {
            Self::Io => &[
                List,
                Resolve,
                Open,
                Read,
                Create,
                CreateDirectory,
                Write,
                SetLen,
                Rename,
                Remove,
                SyncDirectory,
            ],
            Self::FailedSync => &[Sync],
            Self::ShortWrite => &[Write],
            Self::DiskFull => &[Create, CreateDirectory, Write],
            Self::TooManyFiles => &[List, Open, Create, SyncDirectory],
            Self::Kill | Self::PowerLoss => {
                &[Create, CreateDirectory, Write, SetLen, Sync, Rename, Remove, SyncDirectory]
            }
        }
    }
}
