//! Random workloads on a log. A suite chooses the [`Shape`] of the batches and the [`Weights`] of the operations, injects
//! its faults, and adds its own checks.
//!
//! | file | job |
//! |---|---|
//! | `operation` | the operations, and their calls on a log |
//! | `generator` | draws operations and their batches |
//! | `driver` | applies an operation to a log and to its [model](crate::models::partition), and compares the answers |
//! | `checks` | reads a log for the model, and checks its producer state |

mod checks;
mod driver;
mod generator;
mod operation;

pub use checks::{check_producers, check_stays_ended, consumed, found, read_all};
pub use driver::{Counts, Stopped, Workload};
pub use generator::{Generator, Shape, Weights};
pub use operation::{Kind, Operation, Outcome};
