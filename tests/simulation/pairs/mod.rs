//! The search of pairs: each operation inside each storage call of each other one, with a crash at any point.
//!
//! A [schedule](schedule::Schedule) prepares a small directory with two partitions, and starts the first operation. It pauses
//! that at one storage call, which may fail, and runs the second operation there. It then goes on as an owner would, where a
//! second fault may strike. On the way it copies the disk at many *moments*. Each moment gives several *crash states*, which are opened and checked.
//!
//! Unlike a [history](crate::history), nothing is left to chance, so the search can be complete.
//!
//! | file | job |
//! |---|---|
//! | `settings`, `operations` | the tables that span the search; read them first |
//! | `schedule`, `second_fault` | run one schedule |
//! | `session`, `steps`, `subject` | make the calls |
//! | `ledger`, `checks` | the model and its rules |
//! | `ownership` | the files that say who owns the directory |
//! | `crashes` | checks the crash states |
//! | `search` | the tests |

mod checks;
mod crashes;
mod ledger;
mod operations;
mod ownership;
mod schedule;
mod search;
mod second_fault;
mod session;
mod settings;
mod steps;
mod subject;
