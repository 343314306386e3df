//! The soak test of `verify`: random workloads must leave no errors, and planted damage must be found.
//!
//! `Store`, `redrive-server` and Kafka run the same seeded [workload](workload) with short timers for rolls,
//! retention, compaction and expiration. Their directories are [checked](checker) after clean shutdowns, after kills,
//! and while the process is frozen, which shows what a kill would leave. The seed fixes the requests, but not the
//! timing of background threads, so a failing directory is saved.
//!
//! The tests are in [`store`] and [`processes`]. Each check works on an [`image`] of the directories, in which the
//! checker also plants [`damage`].
//!
//! `.ci/deep soak` runs the tests. `REDRIVE_SEED` sets the seed.

mod checker;
mod damage;
mod image;
mod processes;
mod store;
mod wire;
mod workload;

fn seed() -> u64 {
    std::env::var("REDRIVE_SEED").map_or(1, |seed| seed.parse().expect("REDRIVE_SEED is a number"))
}
