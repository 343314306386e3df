//! Whether a KRaft node starts and both its coordinators load: the predictions of `verify`, and Kafka's answers.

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
