//! `redrive verify`: checks whether a broker will start on its log directories with all its data.
//!
//! `command` runs the engine's verification, and adds the findings of `configuration`, `space`, `retention` and `commits`.
//! `checks` lists what was not checked, such as a doubtful `ownership`, and `startup` makes the prediction from both. `report` gives each finding its `order` and its `remedy`,
//! and `text` and `json` print them.

mod checks;
mod command;
mod commits;
mod configuration;
mod fields;
mod json;
mod order;
mod ownership;
mod remedy;
mod report;
mod retention;
mod running_broker;
mod space;
mod startup;
mod store;
mod text;

pub(crate) use command::{VerifyArgs, run};
