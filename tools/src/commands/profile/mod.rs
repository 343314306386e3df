//! `redrive profile`: estimates the load windows of Kafka's coordinators, explains them, and times redrive on the
//! same logs.
//!
//! | step | modules |
//! |---|---|
//! | load and scan a log | `measure`, `scan`, `history`, `groups`, `pattern`, `templates`, `ids`; `transactions`, `latest`, `counters` for transactions; `commits` for offsets |
//! | estimate and explain Kafka's window | `analysis`, `estimate`, `broker_log`, `calibration`, `diagnosis`, `settings`, `advice` |
//! | time further loads | `runs`, `last` |
//! | present | `report`, `content`, `partition`, `verdict`, `summary`, `screen`, `text`, `html`, `histograms`, `metrics`, `out` |

mod advice;
mod analysis;
mod args;
mod broker_log;
mod calibration;
mod command;
mod commits;
mod content;
mod counters;
mod diagnosis;
mod estimate;
mod families;
mod groups;
mod histograms;
mod history;
mod html;
mod ids;
mod last;
mod latest;
mod measure;
mod metrics;
mod out;
mod partition;
mod pattern;
mod report;
mod runs;
mod scan;
mod screen;
mod settings;
mod summary;
mod templates;
mod text;
mod transactions;
mod verdict;

pub use args::ProfileArgs;
pub(crate) use args::ProfileFlags;
pub use command::run;
pub(crate) use command::run_with;
