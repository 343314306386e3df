//! One module per subcommand. `markers` implements the `--markers` option that several of them have, and `facts`
//! gathers what their verdicts rest on.

pub mod abort;
pub(crate) mod checkpoint;
pub mod compact;
pub mod describe;
pub mod describe_producers;
pub mod dump;
mod facts;
pub mod find_hanging;
pub mod generate;
pub mod list;
pub mod manual;
pub mod markers;
pub(crate) mod mirror;
pub(crate) mod offsets;
pub(crate) mod probe;
pub mod profile;
pub mod read;
pub mod recover;
pub mod replay;
mod temporary_mirror;
pub mod verify;
