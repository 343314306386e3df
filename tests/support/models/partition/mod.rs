//! Reference model of a partition: a plain list of batches, without segments, indexes or cached state.
//!
//! | file | job |
//! |---|---|
//! | `state` | the batches, offsets and leader epochs, and the operations that change them |
//! | `reads` | producers, transactions and readers, derived by scanning the batches |
//! | `compaction` | a simple cleaner, and the changes that any cleaner may make |
//! | `recovery` | the logs that a crash may leave |

mod compaction;
mod reads;
mod recovery;
mod state;

pub use reads::{Fate, Producer, Shown};
pub use recovery::{Found, Invariant, Survival, Violation, violated};
pub use state::{Batch, Partition, Pending};
