//! Runs each scenario in its own process group, so that a crash, a hang or a leftover process affects no other.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::Pid;
use redrive::replay::CpuPath;
use tempfile::TempDir;

use super::bench::{Bench, Options};
use super::benchmark::Benchmark;
use super::results::Results;
use crate::error::{BenchError, Outcome};
use crate::{data, facts, job};

const RESULT_FILE: &str = "results.json";

/// Owns the temporary files of a run and deletes them when dropped.
#[derive(Debug)]
pub struct Runner {
    options: Options,
    root: TempDir,
    interrupts: Receiver<()>,
}

/// Returns the signals that end a run.
fn interrupts() -> SigSet {
    // The runner blocks these signals and waits for them, and so would get a SIGHUP even though `nohup` ignores it.
    // Therefore include SIGHUP only if it is not ignored. It is the lowest bit of the `SigIgn` mask.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let hangup = ignored.is_some_and(|mask| mask & 1 == 0).then_some(Signal::SIGHUP);
    [Signal::SIGINT, Signal::SIGTERM].into_iter().chain(hangup).collect()
}

impl Runner {
    /// Prepares a run below `data`, and takes over SIGINT, SIGTERM and SIGHUP. Call it before starting any thread.
    pub fn new(mut options: Options, data: &Path, keeps_datasets: bool) -> Outcome<Self> {
        let data = fs::create_dir_all(data)
            .and_then(|()| data.canonicalize())
            .map_err(BenchError::io("create", data))?;
        let root =
            TempDir::with_prefix_in("run-", &data).map_err(BenchError::io("create a directory in", &data))?;
        options.datasets = if keeps_datasets { data } else { root.path().join("datasets") };
        options.shared = root.path().to_owned();

        let (sender, receiver) = mpsc::channel();
        interrupts().thread_block()?;
        thread::spawn(move || while interrupts().wait().is_ok() && sender.send(()).is_ok() {});
        Ok(Self { options, root, interrupts: receiver })
    }

    /// Checks that there is enough free disk space and memory for a scenario.
    pub fn check(&self, benchmark: &Benchmark) -> Outcome {
        let needs = benchmark.needs(self.options.size);
        // A scenario's needs include its dataset. If the largest existing dataset is within those needs, assume that
        // the scenario reuses it, and count its bytes as free.
        let reused = Some(self.largest_dataset_bytes()).filter(|bytes| *bytes < needs[0]);
        let disk = facts::free_bytes(self.root.path()) + reused.unwrap_or(0);
        let free = [("disk space under --data", disk), ("memory", facts::available_memory_bytes())];
        for (needed, (resource, free)) in needs.into_iter().zip(free) {
            if needed > free {
                let name = benchmark.name;
                let [needed, free] = [needed, free].map(|bytes| bytes as f64 / f64::from(1 << 30));
                let problem =
                    format!("{name} needs {needed:.1} GiB of {resource}, but {free:.1} GiB are free");
                return Err(format!("{problem}; use --skip {name} or a smaller size").into());
            }
        }
        Ok(())
    }

    /// The directory that a scenario knows as [`Options::shared`].
    pub(crate) fn shared(&self) -> &Path {
        &self.options.shared
    }

    fn largest_dataset_bytes(&self) -> u64 {
        let bytes = |dir: fs::DirEntry| -> u64 {
            let files = data::files_below(&dir.path().join("logs")).unwrap_or_default();
            files.iter().flat_map(fs::metadata).map(|file| file.len()).sum()
        };
        fs::read_dir(&self.options.datasets).into_iter().flatten().flatten().map(bytes).max().unwrap_or(0)
    }

    /// Runs a scenario, whose failure is reported in [`Results::error`]. Calls `progress` with the elapsed time.
    ///
    /// # Errors
    /// If the run is interrupted or no process can be started.
    pub fn run(
        &self,
        benchmark: &Benchmark,
        timeout: Duration,
        progress: impl Fn(Duration),
    ) -> Outcome<Results> {
        if self.check(benchmark).is_err() {
            // Make space by deleting the datasets of earlier scenarios, which can be generated again.
            let _ = fs::remove_dir_all(self.root.path().join("datasets"));
        }

        let scratch = TempDir::with_prefix_in(benchmark.name, &self.root)?;
        let tmpfs = TempDir::with_prefix_in("redrive-bench-", "/dev/shm").ok();
        let memory = tmpfs.as_ref().map(|dir| dir.path().to_owned());
        let machine = facts::Facts::here(scratch.path());
        let options = Options { memory, machine, scratch: scratch.path().to_owned(), ..self.options.clone() };

        let started = Instant::now();
        let mut child = Command::new(&options.program)
            .args(["scenario", benchmark.name, &serde_json::to_string(&options)?])
            .process_group(0)
            .stdin(Stdio::piped())
            .spawn()
            .map_err(BenchError::io("start", &options.program))?;

        // `ending` is `None` after an interrupt. Otherwise it is the error to report if the process left no result.
        let ending = loop {
            // Notices the end of a short scenario soon, and seldom disturbs a long one.
            let pause = (started.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100));
            if self.interrupts.recv_timeout(pause).is_ok() {
                break None;
            } else if let Some(status) = child.try_wait()? {
                break Some(format!("the process ended without a result ({status})"));
            } else if started.elapsed() > timeout {
                break Some(format!("no result within {} s; raise --timeout", timeout.as_secs()));
            }
            progress(started.elapsed());
        };

        // This also ends the brokers and servers of the scenario. It fails if the group has no process left.
        let _ = killpg(Pid::from_raw(child.id().try_into()?), Signal::SIGKILL);
        child.wait()?;
        let ending = ending.ok_or("interrupted")?;

        let mut results = Results::read(&scratch.path().join(RESULT_FILE)).unwrap_or_else(|_| {
            let mut failed = Bench::new(benchmark.name, options).finish();
            failed.error = Some(ending);
            failed
        });
        results.cpu_path = job::resolve_cpu(CpuPath::Auto)?.to_string();
        results.seconds = started.elapsed().as_secs_f64();
        Ok(results)
    }
}

/// The body of the process that [`Runner::run`] starts.
#[doc(hidden)]
pub fn run_scenario_process(benchmark: &Benchmark, options: &str) -> Outcome {
    interrupts().thread_unblock()?;
    let group = Pid::from_raw(std::process::id().try_into()?);
    // Standard input closes if the runner is killed. This thread then kills the scenario's whole process group.
    thread::spawn(move || {
        io::copy(&mut io::stdin(), &mut io::sink()).map(|_| killpg(group, Signal::SIGKILL))
    });

    let options: Options = serde_json::from_str(options)?;
    let path = options.scratch.join(RESULT_FILE);
    let mut bench = Bench::new(benchmark.name, options);
    let outcome = (benchmark.run)(&mut bench);
    let mut results = bench.finish();
    results.error = outcome.err().map(|error| error.to_string());
    results.write(&path)
}
