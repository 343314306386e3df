//! The benchmark harness behind the `bench` command.
//!
//! | module | purpose |
//! |---|---|
//! | [`suite`] | the scenario model, runner and result format |
//! | [`scenarios`] | one file per scenario |
//! | [`report`], [`mod@compare`] | tables, `report.html`, generated docs, and regressions between two runs |
//! | `statistics` | medians and their confidence intervals |
//! | `floors` | the plainest loops that do the work of a read or a write |
//! | [`hot`] | flamegraphs and the instruction count gate |
//! | [`data`], [`page_cache`], [`cores`], [`facts`] | datasets and the environment |
//! | [`job`], [`answer`], [`mod@read`], `broker` | one load in a fresh process, its digest and its baselines |
//! | [`dataset`] | support for the Criterion benches |

#![deny(unsafe_code)]

// Unlike the standard macros, these tolerate a closed pipe.
#[macro_use]
extern crate anstream;

pub mod answer;
mod broker;
pub mod compare;
pub mod cores;
pub mod data;
pub mod dataset;
pub mod error;
pub mod facts;
mod floors;
pub mod hot;
pub mod job;
mod logs;
pub mod page_cache;
pub mod read;
pub mod report;
pub mod scenarios;
mod statistics;
mod storage_reads;
pub mod suite;
