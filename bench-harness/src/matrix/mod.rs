//! `bench run`: replays one log with every combination of thread count, I/O mode, id comparison and page cache state.
//!
//! `scenario` says what to measure, `run` measures it, `result` is the file that it writes, and `table` formats that file.

pub mod result;
pub mod run;
pub mod scenario;
pub(crate) mod settings;
pub mod table;
