//! A load that is running now: how far it has come, and how much longer it will take. `profile` uses this too.
//!
//! `sizes` gives each partition a modelled time, with the help of an `excerpt`. `pace` predicts later loads from
//! finished ones, and `progress` applies both to one coordinator. `watch` follows a load through a coordinator's
//! answers, and `survey` collects those for `profile`.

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
pub(super) use watch::LoadWatch;
