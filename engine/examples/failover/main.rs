//! Three brokers, each a process with a log directory of its own, copy each other's logs while clients have transactions. The
//! coordinator of those is killed between two steps of a commit: another one takes over, and finishes what was decided.
//!
//! `cargo run --example failover [SCENARIO [SEED [DIR]]]`
//!
//! | scenario | what happens |
//! |---|---|
//! | `some-markers`, and the other [steps](steps::Step) | the coordinator is killed just there. With `prepare-half-replicated` one who lacks the record takes over |
//! | `paused` | the coordinator stands still, is replaced, and goes on with what it knew |
//! | `too-few-replicas` | both followers fall while a transaction is to be committed |
//! | `unclean` | all who have the newest transactions fall, and one who lacks them takes over |
//! | `one-after-the-other` | brokers are killed whenever and whichever, by the seed |
//!
//! Prints what each client observed. With DIR, keeps the logs and the clients' results (`outcomes`) there.
//!
//! | module | what |
//! |---|---|
//! | [`services`] | what the engine's coordinator needs of a broker that has others beside it |
//! | [`broker`] | a broker around it |
//! | [`controller`] | elections, and the processes |
//! | [`client`], [`judge`] | transactions, and what became of them |
//! | [`wire`], [`cluster`], [`steps`] | what passes between the processes; where they can be stopped |
//!
//! Left out of what Kafka does: leaders find out by themselves which followers lag; here the controller knows, since it kills them.

mod broker;
mod client;
mod cluster;
mod controller;
mod judge;
mod scenarios;
mod services;
mod steps;
mod wire;

use std::path::PathBuf;

use wire::Fault;

fn main() -> Result<(), Fault> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let argument = |number: usize| arguments.get(number).map(String::as_str);
    if let (Some("broker"), Some(id), Some(folder)) = (argument(0), argument(1), argument(2)) {
        return broker::run(id.parse()?, folder.as_ref());
    }
    let scenario = argument(0).unwrap_or("some-markers").parse()?;
    let seed = argument(1).map_or(Ok(1), str::parse)?;
    let own = std::env::temp_dir().join(format!("redrive-failover-{}", std::process::id()));
    let folder = argument(2).map_or_else(|| own.clone(), PathBuf::from);
    std::fs::create_dir_all(&folder)?;
    let result = scenarios::run(scenario, seed, &folder);
    if folder == own {
        std::fs::remove_dir_all(&own)?;
    }
    result
}
