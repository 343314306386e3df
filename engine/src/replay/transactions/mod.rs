//! The load of `__transaction_state`. An id's state is that of its record with the highest address (its byte position
//! in the log), so threads can apply the chunks of a partition in any order.
//!
//! The directories follow the data:
//!
//! 1. `batches` checks the batches of a chunk, and lists the id and address of each record.
//! 2. `fill` applies those lists to the index, from all threads.
//! 3. `index` is the hash table from an id to the address of its newest record.
//! 4. `loaded` publishes the finished index as a map.
//! 5. `query` looks an id up, and reads its value back from the log.
//! 6. `resume` lets a later load continue from a checkpoint or from this map.

pub(crate) mod batches;
mod fill;
mod index;
pub(crate) mod loaded;
pub(super) mod query;
pub(super) mod resume;
