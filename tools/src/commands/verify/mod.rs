//! `redrive verify`: checks every file of log directories, the rules between them, and what coordinators know against the
//! data.

mod command;
mod finding;
mod json;
mod places;
mod progress;
mod skipped;
mod text;
mod transactions;

pub use command::{VerifyArgs, run};
