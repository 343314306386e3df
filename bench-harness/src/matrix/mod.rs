//! `bench run`: replays one log over a matrix of threads, I/O modes, identities and page cache states.

pub mod result;
pub mod run;
pub mod scenario;
pub(crate) mod settings;
pub mod table;
