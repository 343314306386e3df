//! Measures the fixed costs of a short *life*: a process that opens a nearly empty store, writes to it and closes it.
//!
//! `b.size` picks a value for a smoke, default or full run. `b.rounds_within` takes a time budget in seconds.

use std::path::PathBuf;

use redrive_tools::text::counted;
use serde::{Deserialize, Serialize};

use super::engines::{self, Layout, redrive_and_fjall, write_and_read};
use super::nodes::finish_writeback;
use super::syncs;
use crate::facts::written_bytes;
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Unit, alternating, timed};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "small",
    "Short lives of a small store, against fjall",
    "A new process opens a store, durably commits one key to each topic, reads the keys and closes the store. The first \
     life creates the store, and the later ones reopen it. strace counts the syncs in one more life, which is not timed.",
    run,
)
.child(child);

#[derive(Serialize, Deserialize)]
struct SmallCase {
    dir: PathBuf,
    engine: EngineName,
    layout: Layout,
}

/// The seconds of each step, and the bytes passed to write calls if the kernel counts them.
#[derive(Serialize, Deserialize)]
struct LifeCost {
    open: f64,
    write: f64,
    close: f64,
    written_bytes: Option<f64>,
}

fn run(b: &mut Bench) -> Outcome {
    let engines = redrive_and_fjall(b);
    let can_trace = syncs::can_trace(b);
    let many = b.size(3, 100, 100);
    for round in b.rounds_within(20) {
        for topics in [1, many] {
            for &(engine_name, engine) in alternating(round, &engines) {
                let dir = b.temp_dir()?;
                let case = SmallCase {
                    dir: dir.path().join("store"),
                    engine,
                    layout: Layout { topics, partitions: 1 },
                };
                let name = format!("{}, {engine_name}", counted(topics.into(), "topic"));
                measure(b, &name, &case, can_trace)?;
            }
        }
    }
    let whole_life = |topics: u32, engine| {
        format!("{}, {engine}, reopen, write and close", counted(topics.into(), "topic"))
    };
    b.cost(whole_life(1, "redrive"), whole_life(1, "fjall")).required(3.0).goal(1.0);
    b.cost(whole_life(many, "redrive"), whole_life(many, "fjall"));
    Ok(())
}

/// Runs up to three lives on the same store. The first creates it, the second is timed by step, and the third is
/// traced.
fn measure(b: &mut Bench, name: &str, case: &SmallCase, can_trace: bool) -> Outcome {
    let case = serde_json::to_string(case)?;
    let first: LifeCost = b.in_child(&[&case, "first"])?;
    b.record(
        format!("{name}, create, write and close"),
        Unit::Seconds,
        first.open + first.write + first.close,
    );

    finish_writeback(b)?;
    let LifeCost { open, write, close, written_bytes } = b.in_child(&[&case, "second"])?;
    b.record(format!("{name}, reopen, write and close"), Unit::Seconds, open + write + close);
    b.record(format!("{name}, reopen"), Unit::Seconds, open);
    b.record(format!("{name}, write and read"), Unit::Seconds, write);
    b.record(format!("{name}, close"), Unit::Seconds, close);
    if let Some(bytes) = written_bytes {
        b.record(format!("{name}, bytes written"), Unit::Bytes, bytes);
    }
    if can_trace {
        let syncs = syncs::count(b, &b.child(&[&case, "third"]))?;
        b.record(format!("{name}, syncs"), Unit::Count, syncs as f64);
    }
    Ok(())
}

/// Takes a [`SmallCase`] as JSON, and the value to write.
fn child(arguments: &[String]) -> Outcome {
    let [case, value] = arguments else { return Err("expected a case and a value".into()) };
    let SmallCase { dir, engine, layout } = serde_json::from_str(case)?;
    let written_before = written_bytes();
    let (engine, open) = timed(|| engines::open(engine, &dir, layout));
    let engine = engine?;
    let (written, write) = timed(|| write_and_read(&*engine, layout, value));
    written?;
    let (closed, close) = timed(|| engine.close());
    closed?;
    let written_bytes = written_bytes().zip(written_before).map(|(after, before)| after - before);
    println!("{}", serde_json::to_string(&LifeCost { open, write, close, written_bytes })?);
    Ok(())
}
