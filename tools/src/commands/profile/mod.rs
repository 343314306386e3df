//! `redrive profile`: loads the transaction log several times and reports where the time goes.
//!
//! The first load runs with the page cache as it is found, and supplies the figures for partitions and ids.
//! Warm, single-threaded and cold loads follow. All figures are measured; none is an estimate of a broker's load
//! time.
//!
//! Each load's maps are freed before the next, so peak memory is that of one load plus up to about 150 MiB for
//! counting records per id.

mod command;
mod counters;
mod histograms;
mod ids;
mod last;
mod out;
mod report;
mod runs;
mod text;

pub(crate) use command::run_with;
pub use command::{ProfileArgs, run};
