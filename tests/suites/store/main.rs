//! Tests of `Store`, through the calls of an application and those of a broker.
//!
//! Read [`support`] first: it opens the stores, mostly on a simulated disk (`CrashStorage`). Each other file has one
//! subject. The glossary in `docs/reference/README.md` explains the store's own terms, such as the journal.

// Helpers without tests.
mod bank;
mod client;
mod hooked;
mod image;
mod layout;
mod protocol;
mod replication;
mod shop;
mod support;

// An application's topics, producers and readers.
mod api;
mod commit_waits;
mod config;
mod deleted_topics;
mod errors;
mod internal_data;
mod positions;
mod producers;
mod races;
mod read_paths;
mod readers;
mod topics;

// Tables, and transactions that read them.
mod anomalies;
mod cold_tables;
mod conflicts;
mod damaged_tables;
mod recent_records;
mod table_upkeep;
mod tables;
mod transact;
mod whole_tables;

// A broker's requests, and replication.
mod broker;
mod followers;
mod leaders;
mod log_handle;
mod offsets;
mod polls;
mod services;
mod verifications;

// Crashes and recovery.
mod aborts;
mod crashes;
mod id_offsets;
mod interrupted_work;
mod journal;
mod journal_versions;
mod ledger;
mod replays;
mod restarts;
mod topic_changes;

// Copied and damaged directories.
mod backup;
mod copies;
mod damage;
mod directories;
mod files;
mod flipped_headers;
mod journal_damage;
mod owners;
mod salvage;

// Background work, and the use of the disk.
mod costs;
mod deleted_data;
mod disk_use;
mod leftovers;
mod overlap;
mod short_lives;
mod syncs;
mod upkeep;

// The process and the machine around a store.
mod forks;
mod hosts;
mod limits;
