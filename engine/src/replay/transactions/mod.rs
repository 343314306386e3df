//! The load of `__transaction_state`. It builds on [`scan`](crate::replay::scan), which explains chunks, windows, candidates
//! and addresses. An id's state is that of its record with the highest address, so threads can apply the chunks of a
//! partition in any order.
//!
//! That newest record of an id is *live*, and the *live bytes* are the total size of those records. A record's
//! *location* is the address of its batch, its *ordinal* (its index in that batch), and its state. A state is *final*
//! if the coordinator has nothing left to do in it, and a transaction in any other state is *unfinished*. An id is
//! *canonical* if it has the bytes that Kafka would write back, with malformed UTF-8 replaced by U+FFFD.
//!
//! A *layer* is the finished index of one range of the log, usually all of it. A map is a *stack* of layers: a load
//! that continues from earlier state adds an *upper* layer, which overrides the ones below it.
//!
//! The directories follow the data:
//!
//! 1. `batches` checks the batches of a chunk, and lists the id and address of each record.
//! 2. `fill` applies those lists to the index, from all threads.
//! 3. `index` is the hash table from an id to the address of its newest record.
//! 4. `loaded` publishes the finished index as a map.
//! 5. `query` looks an id up, and reads its value back from the log.
//! 6. `resume` lets a later load continue from a checkpoint or from this map, and `checkpoint` is that file's format.
//!
//! `live` tells a sequential reader which records are current.

pub(crate) mod batches;
pub(crate) mod checkpoint;
pub(crate) mod fill;
mod index;
mod live;
pub(crate) mod loaded;
pub(crate) mod query;
pub(crate) mod resume;
