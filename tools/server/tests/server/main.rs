//! Tests of `redrive-server` through its sockets.

mod clients;
mod harness;
mod limits;
mod loading;
mod program;
mod protocol;
mod requests;
