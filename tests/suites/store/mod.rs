//! `Store`: both API levels, stored configuration, and a bank under power loss and SIGKILL.

mod api;
mod backup;
mod bank;
mod broker;
mod config;
mod costs;
mod crashes;
mod deleted_topics;
mod disk_use;
mod hooked;
mod image;
mod internal_data;
mod interrupted_work;
mod journal;
mod leftovers;
mod limits;
mod offsets;
mod positions;
mod producers;
mod races;
mod readers;
mod services;
mod support;
mod tables;
mod topic_changes;
mod topics;
