//! Commands that connect to a cluster, against mock brokers and, in deep runs, real ones.

mod advice;
mod connect;
mod elections;
mod facts;
mod groups;
mod hanging;
mod hidden;
mod issuer;
mod kafka;
mod live;
mod loading;
mod login;
mod mirror;
mod mirror_topics;
mod mock;
mod monitoring;
mod oracle;
mod probe;
mod readiness;
mod retries;
mod session;
