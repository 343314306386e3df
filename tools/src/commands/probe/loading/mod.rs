//! A load that is running now: how far it has come, and how much longer it will take. `profile` uses this too.
//!
//! Read `pace` first, which predicts later loads from finished ones, and then `progress`, which applies it to one
//! coordinator. `watch` follows a load through a coordinator's answers, and `survey` collects those for `profile`.

mod pace;
mod progress;
mod survey;
mod watch;

pub(crate) use pace::{Sample, TimeRange, pace};
pub(crate) use progress::{Age, FinishedLoad, LoadProgress, OpenLoad, RESTART_WARNING};
pub(crate) use survey::{Survey, SurveyResult};
pub(super) use watch::LoadWatch;
