//! Decodes the records of Kafka's internal topics to JSON, as `kafka-dump-log` prints them.
//!
//! `record` decides what a record is, and `json` formats it.

#![allow(non_camel_case_types, reason = "`object!` names each type parameter after its field")]

pub(crate) mod json;
mod record;

pub(crate) use record::{Decoded, DecoderKind, decode, kraft_control};
