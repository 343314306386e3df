//! Three server processes under kills, pauses and network partitions.
//!
//! The nodes of a [`cluster`] reach each other through a [`proxy`], which can cut or delay each link. One node is the
//! Raft leader: it leads all partitions, and is the coordinator of all transactions and groups. A typical test
//! injects faults during a [`workload`], and then lets the [`checker`] look for lost or repeated transactions.

// Helpers.
mod checker;
mod cluster;
mod proxy;
mod workload;

// Tests. The basic faults are in `scenarios`.
mod exactly_once;
mod full_disks;
mod groups;
mod inspection;
mod isolation;
mod lost_disks;
mod planted_bugs;
mod scenarios;
mod upgrade;
