//! Three stores that replicate each other through the public API, each on a simulated disk of its own.
//!
//! | file | job |
//! |---|---|
//! | `plan` | chooses the settings and the faults |
//! | `cluster`, `network` | the controller, which assigns the replicas, and the messages between nodes and from clients |
//! | `node`, `fetcher`, `produce` | what a broker's author writes around a store |
//! | `client`, `ledger` | transactions, and what their clients were told |
//! | `checks` | compares the replicas with the ledger and with each other |
//! | `drills` | one obstacle at a time, and how soon transactions end |
//! | `run`, `search` | runs one seed, and the tests |

mod checks;
mod client;
#[expect(clippy::module_inception, reason = "a main type is in the file of its name")]
mod cluster;
mod drills;
mod fetcher;
mod ledger;
mod network;
mod node;
mod plan;
mod produce;
mod run;
mod search;
