//! A load that is running now: how far it has come, and how much longer it will take.
//!
//! `sizes` gives each partition a modelled time, with the help of an `excerpt`. `pace` predicts later loads from
//! finished ones, and `progress` applies both to one coordinator. `watch` follows a load through a coordinator's
//! answers, and `survey` collects those for `profile`.
//!
//! `profile` sees a load in progress through these inputs:
//!
//! | input | what it shows |
//! |---|---|
//! | `--bootstrap-server` | each coordinator's answer to the probe, with the same ACLs; the load began after the last write to its partitions |
//! | `--broker-log` | the exact start, if the last line is under 5 minutes old in UTC or local time, or under 14 hours old with a running broker; an older log that ends in a load "may still be loading" |
//! | only a directory | nothing |

mod excerpt;
mod pace;
mod progress;
mod sizes;
mod survey;
mod watch;

pub(crate) use pace::{Remaining, Sample, TimeRange, pace};
pub(crate) use progress::{Age, FinishedLoad, LoadProgress, OpenLoad, RESTART_WARNING, outlook, rounded};
pub(crate) use sizes::{LARGE_BYTES, Sizes};
pub(crate) use survey::{NO_TRANSACTION_LOG, Survey, SurveyResult};
pub(crate) use watch::LoadWatch;
