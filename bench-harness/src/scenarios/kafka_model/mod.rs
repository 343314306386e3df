//! Checks `redrive profile`'s model of Kafka's load time against a broker, and at the full size fits it again.
//!
//! `shapes` writes the logs, `scenario` has a broker load them, and `fit` finds the model's coefficients from those times.

mod fit;
mod scenario;
mod shapes;

pub(super) use fit::fit;
pub(super) use scenario::{BENCHMARK, compare};
