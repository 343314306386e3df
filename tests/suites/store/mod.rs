//! `Store`: both API levels, stored configuration, and a bank under power loss and SIGKILL.

mod api;
mod bank;
mod broker;
mod config;
mod crashes;
mod services;
mod support;
