//! The scenario model, its runner and its result format.
//!
//! A scenario is a [`Benchmark`]: a function that records one sample of each case per round on a [`Bench`], and then
//! declares ratios between cases. [`Runner`] runs each scenario in its own process and returns its [`Results`].

mod bench;
mod benchmark;
mod results;
mod rounds;
mod runner;
mod shared;
mod steady_options;
mod unit;

pub use bench::{Bench, Options, Size, timed};
pub(crate) use bench::{built_in_cli, latency_histogram, output_of, stdout_of};
pub use benchmark::Benchmark;
pub use redrive_tools::generate::Scenario as Writer;
pub(crate) use results::Timeline;
pub use results::{Case, Latency, Point, Ratio, Results, Status};
pub(crate) use rounds::{alternate, alternating};
pub use runner::{Runner, run_scenario_process};
pub(crate) use shared::KAFKA_VERSION_NOTE;
pub use shared::{Dataset, KafkaLoad};
pub(crate) use steady_options::EngineName;
pub use steady_options::SteadyOptions;
pub use unit::Unit;
pub(crate) use unit::{count, figure, quantity, scale};

pub use crate::error::Outcome;
pub use crate::page_cache::Cache;
pub use crate::statistics::Spread;
