//! Races: short rounds in which several clients use one store at once, and every read is checked as it returns.
//!
//! The model of a [history](crate::history) counts time in steps, so it cannot say what a read must show of a concurrent write.
//! Here each write increments a counter, and the count determines all of its records. The workload needs nothing
//! of the simulated kernel but faults, so it also runs on real threads, files and mappings.
//!
//! | file | job |
//! |---|---|
//! | `plan` | generates the settings and rounds |
//! | `race`, `session` | run them |
//! | `client`, `writes`, `reads`, `handles` | the operations |
//! | `counter` | the model and its rules; read it first |
//! | `search` | the tests |

mod client;
mod counter;
mod handles;
mod plan;
mod race;
mod reads;
mod search;
mod session;
mod writes;
