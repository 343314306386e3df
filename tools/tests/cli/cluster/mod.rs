//! `mirror` and `probe`, against mock brokers and, in deep runs, three real ones.

mod advice;
mod connect;
mod kafka;
mod mirror;
mod mock;
mod probe;
mod session;
