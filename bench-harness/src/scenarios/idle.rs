//! Measures the cost of an open store that gets no requests: its wake-ups, CPU time, threads, descriptors and heap.
//!
//! `b.size` picks a value for a smoke, default or full run.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use redrive_tools::text::counted;
use serde::{Deserialize, Serialize};

use super::engines::{self, Layout, redrive_and_fjall, write_and_read};
use crate::facts::{anonymous_bytes, thread_count};
use crate::suite::{Bench, Benchmark, EngineName, Outcome, Unit};

pub(super) const BENCHMARK: Benchmark = Benchmark::new(
    "idle",
    "An idle store, against fjall",
    "A process commits as many keys as its store has partitions, reads them, and waits for the work that follows a write. \
     Then it measures what its other threads do without any request. A wake-up is a voluntary context switch.",
    run,
)
.child(child);

#[derive(Serialize, Deserialize)]
struct IdleCase {
    dir: PathBuf,
    engine: EngineName,
    layout: Layout,
    /// The time between the write and the measurement.
    settling: Duration,
    /// The duration of the measurement.
    length: Duration,
}

#[derive(Serialize, Deserialize)]
struct IdleCost {
    activity: Activity,
    /// The threads of the process, the measuring one included.
    threads: f64,
    descriptors: f64,
    heap_bytes: f64,
}

/// What the threads of this process have done, except the calling one.
#[derive(Serialize, Deserialize)]
struct Activity {
    wake_ups: i64,
    cpu_micros: i64,
}

impl Activity {
    fn so_far() -> Outcome<Self> {
        let read = |who| -> Outcome<Self> {
            let usage = getrusage(who)?;
            let cpu_micros = (usage.user_time() + usage.system_time()).num_microseconds();
            Ok(Self { wake_ups: usage.voluntary_context_switches(), cpu_micros })
        };
        let this_thread = read(UsageWho::RUSAGE_THREAD)?;
        Ok(read(UsageWho::RUSAGE_SELF)?.without(&this_thread))
    }

    /// Subtracts `part`. The CPU time is clamped at 0: the kernel rounds each time separately, so a difference can be
    /// slightly negative.
    fn without(&self, part: &Self) -> Self {
        Self {
            wake_ups: self.wake_ups - part.wake_ups,
            cpu_micros: (self.cpu_micros - part.cpu_micros).max(0),
        }
    }
}

fn run(b: &mut Bench) -> Outcome {
    let engines = redrive_and_fjall(b);
    let settling = Duration::from_millis(b.size(10, 6000, 6000));
    let length = Duration::from_millis(b.size(50, 10_000, 10_000));
    for _ in b.rounds_or(1) {
        b.record("idle time", Unit::Seconds, length.as_secs_f64());
        for partitions in [1, b.size(3, 1000, 1000)] {
            for &(engine_name, engine) in &engines {
                let dir = b.temp_dir()?;
                let layout = Layout::one_topic(partitions);
                let case = IdleCase { dir: dir.path().to_owned(), engine, layout, settling, length };
                let measured: IdleCost = b.in_child(&[&serde_json::to_string(&case)?])?;
                let name =
                    format!("{}, {engine_name}", counted(partitions.unsigned_abs().into(), "partition"));
                b.record(format!("{name}, wake-ups"), Unit::Count, measured.activity.wake_ups as f64);
                b.record(
                    format!("{name}, CPU time"),
                    Unit::Seconds,
                    measured.activity.cpu_micros as f64 / 1e6,
                );
                b.record(format!("{name}, threads"), Unit::Count, measured.threads);
                b.record(format!("{name}, descriptors"), Unit::Count, measured.descriptors);
                b.record(format!("{name}, heap"), Unit::Bytes, measured.heap_bytes);
            }
        }
    }
    Ok(())
}

/// Runs in a child process. Takes an [`IdleCase`] as JSON, and prints its `IdleCost`.
fn child(arguments: &[String]) -> Outcome {
    let [case] = arguments else { return Err("expected a case".into()) };
    let IdleCase { dir, engine, layout, settling, length } = serde_json::from_str(case)?;
    let descriptors = || fs::read_dir("/proc/self/fd").map(|entries| entries.count() as f64);
    let descriptors_before = descriptors()?;
    let heap_before = anonymous_bytes()?;
    let engine = engines::open(engine, &dir, layout)?;
    write_and_read(&*engine, layout, "value")?;
    thread::sleep(settling);

    let before = Activity::so_far()?;
    thread::sleep(length);
    let measured = IdleCost {
        activity: Activity::so_far()?.without(&before),
        threads: thread_count()?,
        descriptors: descriptors()? - descriptors_before,
        heap_bytes: (anonymous_bytes()? - heap_before).max(0.0),
    };
    println!("{}", serde_json::to_string(&measured)?);
    engine.close()
}
