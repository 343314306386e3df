//! Histories of a directory of `Logs`, with its own jobs, on the simulated kernel and disk.
//!
//! A history has two logs: one that a coordinator writes, and one that producers write. Each has a
//! [workload](redrive_tests::workload), which draws its operations and keeps its model. A step runs an operation on each
//! log at the same time, perhaps with a fault. After every failure and every open, each log must match its model.
//!
//! | file | job |
//! |---|---|
//! | `settings` | what a seed decides: the options, the mix of operations and the faults |
//! | `runner` | runs the steps, and goes on after a failure or a crash |
//! | `tracked` | one log with its model, the guarantees that it has given, and its checks |
//! | `closed` | checks the closed directory at the end |
//! | `planted`, `search` | the planted bugs, and the tests |

mod closed;
mod planted;
mod runner;
mod search;
mod settings;
mod tracked;
