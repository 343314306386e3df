//! What all parts of a store share. It may use `config`, and knows nothing of topics or partitions.
//!
//! `context` has the shared state, and says who holds which lock. `job` lists the background jobs. `executor` polls the store's
//! own futures, and `blocking` runs the steps that may sync. `holder` fences older producers, `directory_guard` notices a
//! replaced directory, and `reserve` keeps space for an open on a full disk.

pub(super) mod blocking;
pub(crate) mod context;
pub(crate) mod directory_guard;
mod executor;
pub(crate) mod holder;
pub(crate) mod job;
pub(crate) mod reserve;
