//! Runs each scenario in its own process group, so that a crash, a hang or a leftover process affects no other.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::Pid;
use redrive::internals::is_signal_ignored;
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
    /// Gets a message for each signal that ends the run.
    interrupts: Receiver<()>,
}

/// The reason that the runner has stopped waiting for a scenario's process.
enum WaitEnd {
    Interrupted,
    Exited(ExitStatus),
    TimedOut,
}

/// Returns the signals that end a run.
fn interrupts() -> SigSet {
    let hangup = (!is_signal_ignored(Signal::SIGHUP as i32)).then_some(Signal::SIGHUP);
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
        thread::spawn(move || {
            while interrupts().wait().is_ok() {
                if sender.send(()).is_err() {
                    break;
                }
            }
        });
        Ok(Self { options, root, interrupts: receiver })
    }

    /// Checks that there is enough free disk space and memory for a scenario.
    pub fn check(&self, benchmark: &Benchmark) -> Outcome {
        let [disk_needed, memory_needed] = benchmark.needs(self.options.size);
        // A scenario's needs include its dataset. If the largest existing dataset is within those needs, assume that
        // the scenario reuses it, and count its bytes as free.
        let dataset_bytes = self.largest_dataset_bytes();
        let reused_bytes = if dataset_bytes < disk_needed { dataset_bytes } else { 0 };
        let disk_free = facts::free_bytes(self.root.path()) + reused_bytes;
        let memory_free = facts::available_memory_bytes();

        for (resource, needed, free) in
            [("disk space under --data", disk_needed, disk_free), ("memory", memory_needed, memory_free)]
        {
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

    fn largest_dataset_bytes(&self) -> u64 {
        let bytes = |dir: fs::DirEntry| -> u64 {
            let files = data::files_below(&dir.path().join("logs")).unwrap_or_default();
            files.iter().flat_map(fs::metadata).map(|file| file.len()).sum()
        };
        let Ok(datasets) = fs::read_dir(&self.options.datasets) else { return 0 };
        datasets.flatten().map(bytes).max().unwrap_or(0)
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

        let end = self.wait(&mut child, started, timeout, progress)?;

        // This also ends the brokers and servers of the scenario. It fails if the group has no process left.
        let _ = killpg(Pid::from_raw(child.id().try_into()?), Signal::SIGKILL);
        child.wait()?;
        let error_if_no_result = match end {
            WaitEnd::Interrupted => return Err("interrupted".into()),
            WaitEnd::Exited(status) if status.signal() == Some(Signal::SIGSYS as i32) => {
                "a seccomp filter has killed the process; allow `mincore`, which checks the page cache"
                    .to_owned()
            }
            WaitEnd::Exited(status) => format!("the process ended without a result ({status})"),
            WaitEnd::TimedOut => format!("no result within {} s; raise --timeout", timeout.as_secs()),
        };

        let mut results = Results::read(&scratch.path().join(RESULT_FILE)).unwrap_or_else(|_| {
            let mut failed = Bench::new(benchmark.name, options).finish();
            failed.error = Some(error_if_no_result);
            failed
        });
        results.limits = results.machine.limits();
        results.cpu_path = job::resolve_cpu(CpuPath::Auto)?.to_string();
        results.seconds = started.elapsed().as_secs_f64();
        Ok(results)
    }

    /// Polls a scenario's process until it exits, the run is interrupted, or `timeout` has passed since `started`.
    fn wait(
        &self,
        child: &mut Child,
        started: Instant,
        timeout: Duration,
        progress: impl Fn(Duration),
    ) -> io::Result<WaitEnd> {
        loop {
            // The pause grows with the elapsed time. So the end of a short scenario is noticed soon, and a long
            // scenario is seldom disturbed.
            let pause = (started.elapsed() / 20).clamp(Duration::from_millis(2), Duration::from_millis(100));
            if self.interrupts.recv_timeout(pause).is_ok() {
                return Ok(WaitEnd::Interrupted);
            }
            if let Some(status) = child.try_wait()? {
                return Ok(WaitEnd::Exited(status));
            }
            if started.elapsed() > timeout {
                return Ok(WaitEnd::TimedOut);
            }
            progress(started.elapsed());
        }
    }
}

/// The body of the process that [`Runner::run`] starts.
#[doc(hidden)]
pub fn run_scenario_process(benchmark: &Benchmark, options: &str) -> Outcome {
    interrupts().thread_unblock()?;
    let group = Pid::from_raw(std::process::id().try_into()?);
    // Standard input closes if the runner is killed. This thread then kills the scenario's whole process group.
    thread::spawn(move || {
        if io::copy(&mut io::stdin(), &mut io::sink()).is_ok() {
            let _ = killpg(group, Signal::SIGKILL);
        }
    });

    let options: Options = serde_json::from_str(options)?;
    let path = options.scratch.join(RESULT_FILE);
    let mut bench = Bench::new(benchmark.name, options);
    let outcome = (benchmark.run)(&mut bench);
    let mut results = bench.finish();
    results.error = outcome.and_then(|()| results.check_measured()).err().map(|error| error.to_string());
    results.write(&path)
}
