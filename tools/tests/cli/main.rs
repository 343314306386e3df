//! The built `redrive` command from the outside: streams, exit status, signals.

#![deny(unsafe_code)]

mod abort;
mod broker_log;
mod broker_log_groups;
mod checkpoint;
mod cluster;
mod commands;
mod common;
mod compact;
mod compact_refusals;
mod diagnosis;
mod docs;
mod dump;
mod dump_corpus;
mod dump_vectors;
mod find_hanging;
mod generate;
mod generator;
mod help;
mod hostile;
mod in_place;
mod inputs;
mod limits;
mod list;
mod markers;
mod memory;
mod offsets;
mod offsets_gaps;
mod offsets_log;
mod out_volume;
mod process;
mod producers;
mod profile;
mod profile_causes;
mod profile_groups;
mod profile_kafka;
mod read;
mod recover;
mod refusals;
mod signals;
mod startup;
mod verify;
mod verify_advice;
mod verify_coordinators;
mod wrapping;
