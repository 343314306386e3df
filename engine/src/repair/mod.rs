//! Checks and repairs of a directory, for the `redrive` command. This is the top layer, so it may use all others.
//!
//! | directory | job | writes |
//! |---|---|---|
//! | `verify` | checks each file of a directory | no |
//! | `inspect` | compares the coordinator's log with the data partitions, and finds hanging transactions | no |
//! | `salvage` | makes a damaged store usable again | yes |

pub mod inspect;
pub(crate) mod salvage;
pub mod verify;
