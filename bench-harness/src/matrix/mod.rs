//! `bench run`: replays one log over a matrix of threads, I/O modes, identities and page cache states.
//!
//! `scenario` says what to measure, `run` measures it, `result` is the file that it writes, and `table` formats that file.

pub mod result;
pub mod run;
pub mod scenario;
pub(crate) mod settings;
pub mod table;
