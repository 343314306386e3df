//! Tests of `redrive-server` through its sockets.
//!
//! A typical test starts a [`TestServer`](harness::TestServer), which has the topic `orders`. It sends [`requests`] in
//! their default [`versions`], and compares each [`outcome`] with the one that Kafka gives. Read those modules first.

// Helpers.
mod harness;
mod outcome;
mod programs;
mod requests;
mod versions;
mod volume;

// One node in the test's process.
mod clients;
mod groups;
mod limits;
mod loading;
mod mutations;
mod protocol;

// Scripts that run against both the server and Kafka.
mod differential;
mod error_codes;

// The executable, alone or in a cluster.
mod directories;
mod disk_faults;
mod failover;
mod program;
mod released;
mod slow_consumers;

// The example broker and the example cluster.
mod mini_broker;
mod spread;
