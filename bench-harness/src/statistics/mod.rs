//! The statistics behind every figure.
//!
//! `spread` summarises the samples of one case. `median_ratio` is the one method for comparing two cases: a median with a 95%
//! confidence interval. `rank_sum` has the test behind that interval for cases that did not run in the same rounds.

mod median_ratio;
mod rank_sum;
mod spread;

pub(crate) use median_ratio::{Bounds, INTERVAL_SAMPLES_MIN, MedianRatio, UNCLEAR};
pub(crate) use rank_sum::RankSum;
pub use spread::Spread;
pub(crate) use spread::median;
