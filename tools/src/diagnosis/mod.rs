//! What several commands find out, and the advice that they share. No command imports another, so shared code goes here.
//! It may use `input`, `output`, `cluster` and `mirror`.
//!
//! | module | purpose |
//! |---|---|
//! | `facts` | a topic's settings, replicas and other facts that its records do not show |
//! | `hanging`, `markers` | the verdict on an open transaction, and the markers that a prepared one waits for |
//! | `idle` | the age of an unused group |
//! | `question`, `loading` | whether a live coordinator serves, and how long its load will still take |
//! | `step`, `connection` | the steps that the user should take, with commands to paste |
//! | `temporary_mirror` | a copy of a live cluster's log, which a command can read as files |
//! | `totals` | the figures of a load |

pub(crate) mod connection;
pub(crate) mod facts;
pub(crate) mod hanging;
pub(crate) mod idle;
pub(crate) mod loading;
pub(crate) mod markers;
pub(crate) mod question;
pub(crate) mod step;
pub(crate) mod temporary_mirror;
pub(crate) mod totals;
