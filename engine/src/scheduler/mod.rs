//! Runs background jobs on threads that exist only while there is work.
//!
//! | term | meaning |
//! |---|---|
//! | job | a value that names some work, such as the checkpoint of one partition |
//! | lane | a queue of jobs with threads of its own, so that the jobs of other lanes cannot delay them |
//! | dispatcher | the thread that sleeps until the next deadline, and starts the threads of the lanes |
//!
//! An event [schedules](Scheduler::schedule) a job, and each run returns when the job is next due, if at all. Requests for
//! a job coalesce, but one that arrives during a run always causes another run.
//!
//! A job that fails is retried after a [`backoff_ms`], during which events do not start it. A panic is passed to the
//! [`Runner`].
//!
//! Read `job` for the types, `queue` for the bookkeeping, and then `scheduler` for the threads. `payoff` is the rule by
//! which jobs decide when to write a checkpoint.

mod job;
mod payoff;
mod queue;
mod scheduler;
#[cfg(test)]
mod tests;

pub(crate) use job::{Due, Failure, Occasion, Policy, Role, Runner, WallClock, backoff_ms};
pub(crate) use payoff::{Discount, Payoff};
pub(crate) use scheduler::Scheduler;
