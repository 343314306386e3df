//! What every part needs to run: the scheduler of background jobs, thread pools, throttles, the tickets of durable
//! appends, and the framing of our own checkpoint files.
//!
//! Nothing here knows what a log is. It may use `sys` and `format`.

pub(crate) mod checkpoint;
pub mod durability;
pub(crate) mod pieces;
pub(crate) mod pool;
pub(crate) mod scheduler;
pub(crate) mod throttle;
