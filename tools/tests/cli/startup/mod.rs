//! Whether a KRaft node starts and both its coordinators load: the predictions of `verify`, and Kafka's answers.
//!
//! Each test changes the files of a [`node::Node`] and runs a command on them.
//!
//! - [`verdicts`], [`causes`] and [`lost_data`] check single cases, with their messages and remedies.
//! - [`oracle`] compares predictions with Kafka's recorded answers, for the cases that [`mutations`], [`records`] and
//!   [`transactions`] generate.
//! - [`broker`] and [`answers`] get those answers from a real broker, and [`workload`] has it write the fixture.

mod answers;
mod broker;
mod causes;
mod lost_data;
mod mutations;
pub(crate) mod node;
mod oracle;
pub(crate) mod records;
mod transactions;
mod verdicts;
mod workload;
