//! Checks `redrive profile`'s model of Kafka's load time against a broker. A run at the full size also fits the model's
//! coefficients again.
//!
//! `shapes` writes the logs, `scenario` has a broker load them, and `fit` finds the model's coefficients from those
//! times.

mod fit;
mod scenario;
mod shapes;

pub(super) use fit::fit;
pub(super) use scenario::{BENCHMARK, HEAP_MIB, compare, estimate, observe, total_seconds};
