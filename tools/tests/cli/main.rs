//! The built `redrive` command from the outside: streams, exit status, signals.
//!
//! A module is named after the command that it tests (`compact`, `compact_refusals`), or after a rule that holds for
//! many commands (`hostile`, `signals`). [`common`] runs the command and writes small logs. The corpus
//! ([`redrive_tests::corpus`]) has the directories of real brokers, with Kafka's own answers as the oracle. A variable
//! named `root` is a log directory.
//!
//! On a [`common::Run`], `expect(n)` asserts the exit status:
//!
//! | status | meaning |
//! |---|---|
//! | 0 | no problem was found |
//! | 1 | the input has a problem |
//! | 2 | bad usage |
//! | 3 | no full answer: the input is unreadable or incomplete, or the output is unwritable |
//! | 130 | interrupted by Ctrl-C |

#![deny(unsafe_code)]

mod abort;
mod answers;
mod broker_log;
mod broker_log_coverage;
mod broker_log_exports;
mod broker_log_faults;
mod broker_log_groups;
mod checkpoint;
mod cluster;
mod commands;
mod common;
mod compact;
mod compact_moved_keys;
mod compact_refusals;
mod coverage;
mod diagnosis;
mod docs;
mod dump;
mod dump_corpus;
mod dump_vectors;
mod find_hanging;
mod find_hanging_retention;
mod generate;
mod generator;
mod generator_into;
mod generator_records;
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
mod offsets_past;
mod offsets_ranges;
mod offsets_topic_ids;
mod open_files;
mod openers;
mod out_volume;
mod owners;
mod process;
mod producers;
mod profile;
mod profile_causes;
mod profile_groups;
mod profile_kafka;
mod profile_progress;
mod profile_threads;
mod read;
mod read_latest;
mod read_old_formats;
mod recover;
mod recover_store;
mod refusals;
mod retention;
mod seccomp;
mod signals;
mod startup;
mod timeouts;
mod verify;
mod verify_advice;
mod verify_coordinators;
mod wrapping;
