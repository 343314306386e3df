//! Rounds of concurrent transactions that read, among every other kind of writer, under crashes and preemption.
//!
//! Each write has a value of its own. After a round, some serial order of its calls must explain every value that was read
//! and the values that are left.
//!
//! | file | job |
//! |---|---|
//! | `checker` | searches for that order; it knows nothing of the engine |
//! | `session` | the open store, and where each key is in it |
//! | `calls` | the operations, which record what they read and write |
//! | `guarded` | scans that a guard key protects, outside the history |
//! | `unpolled` | futures that are polled late or dropped |
//! | `rounds` | runs the rounds of one seed |
//! | `search` | the tests |

mod calls;
mod checker;
mod guarded;
mod rounds;
mod search;
mod session;
mod unpolled;
