//! `redrive profile`: estimates Kafka's load window, explains it, and times redrive on the same log.
//!
//! | step | modules |
//! |---|---|
//! | load and scan the log | `scan`, `latest`, `history`, `groups`, `ids`, `counters` |
//! | estimate and explain Kafka's window | `analysis`, `estimate`, `broker_log`, `calibration`, `diagnosis`, `settings`, `advice` |
//! | time further loads | `runs`, `last` |
//! | present | `report`, `partition`, `verdict`, `text`, `html`, `histograms`, `out` |

mod advice;
mod analysis;
mod args;
mod broker_log;
mod calibration;
mod command;
mod counters;
mod diagnosis;
mod estimate;
mod groups;
mod histograms;
mod history;
mod html;
mod ids;
mod last;
mod latest;
mod out;
mod partition;
mod report;
mod runs;
mod scan;
mod settings;
mod text;
mod verdict;

pub use args::ProfileArgs;
pub(crate) use args::ProfileFlags;
pub use command::run;
pub(crate) use command::run_with;
