//! The machine below the engine: CPU and kernel features, storage, hashes, locks and the clock.
//!
//! Nothing here knows Kafka's formats, and all `unsafe` code of the crate is in `machine`. This is the lowest layer, so it
//! uses no other directory.

pub(crate) mod clock;
pub(crate) mod cold;
pub(crate) mod hash;
pub mod io;
pub(crate) mod lock_order;
pub(crate) mod machine;
pub(crate) mod producer_hash;
pub(crate) mod threshold;
