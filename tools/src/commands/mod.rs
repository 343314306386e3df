//! One module per subcommand. None of them imports another: what several need is in [`diagnosis`](crate::diagnosis).

pub(crate) mod abort;
pub(crate) mod checkpoint;
pub(crate) mod compact;
pub(crate) mod describe;
pub(crate) mod describe_producers;
pub(crate) mod dump;
pub(crate) mod find_hanging;
pub(crate) mod generate;
pub(crate) mod list;
pub(crate) mod mirror;
pub(crate) mod offsets;
pub(crate) mod probe;
pub(crate) mod profile;
pub(crate) mod read;
pub(crate) mod recover;
pub(crate) mod replay;
pub(crate) mod verify;
