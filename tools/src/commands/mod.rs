//! One module per subcommand. `history` and `markers` implement options of `describe` and `list`.

pub mod abort;
pub mod compact;
pub mod describe;
pub mod describe_producers;
pub mod dump;
pub mod find_hanging;
pub mod generate;
mod history;
pub mod list;
pub mod manual;
pub mod markers;
mod preflight;
pub mod profile;
pub mod read;
pub mod recover;
pub mod replay;
pub mod verify;
