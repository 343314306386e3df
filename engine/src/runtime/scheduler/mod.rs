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
//!
//! # In a store
//!
//! A thread ends half a second after its last job. An idle store keeps only `redrive-jobs`, which sleeps until the next
//! deadline and starts the other threads. If the system refuses a thread, `redrive-jobs` runs the job itself.
//!
//! A property that names an interval is the least time between two runs of its job. A job that finds its partition busy
//! tries again after 100 ms. While a deadline depends on the wall clock, the scheduler reads that clock once a minute,
//! to notice a jump. It reads a clock from `StoreOptions::clock` ten times a second.
//!
//! A job that fails is logged, and retried after 10 s, or after its interval if that is shorter. Each further failure
//! doubles that wait, up to a day. Until the job succeeds, `Store::check` and `close` report it. Some jobs differ:
//!
//! - A job that only maintains a cache is not reported. The caches are the checkpoints, and the indexes of tables and
//!   of offsets. If the disk is full, such a job waits at least an hour.
//! - The loads of the two coordinators' logs have their own retry times, and so does compaction. Requests and metrics
//!   show those waits.
//! - Compaction first retries after a minute, and also retries after a panic.
//!
//! A panic in any other job stops the store, as does a failed write or sync of a log.
//!
//! A close gives retention and the checkpoints a last run, for the partitions that have changed. Unless the store is a
//! broker's, it also compacts and expires ids.

mod job;
mod payoff;
mod queue;
mod scheduler;
#[cfg(test)]
mod tests;

pub(crate) use job::{Due, Failure, Job, Occasion, Policy, Role, Runner, WallClock, backoff_ms};
pub(crate) use payoff::{Discount, Payoff};
pub(crate) use scheduler::Scheduler;
