//! The Java drivers, and a wrapper of [`redrive_kafka`] that panics on errors.
//!
//! A driver is a Java client in `tests/broker`. Its `mode` selects what it does; the comment on each class describes the modes.

use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redrive_kafka::{Process, QUIET, output};
use redrive_tests::scale::is_deep;

const DRIVER_LIMIT: Duration = Duration::from_secs(150);

/// The partitions of `__transaction_state` under [`SETTINGS`].
pub(crate) const STATE_PARTITIONS: usize = 7;

const SETTINGS: [&str; 3] = [
    // The drivers assume this count.
    "transaction.state.log.num.partitions=7",
    // A crashed broker may register again only when its former session is over: by default that takes nine seconds.
    // A shorter session needs more heartbeats than one in two seconds, or the broker is fenced between them.
    "broker.session.timeout.ms=3000",
    "broker.heartbeat.interval.ms=250",
];

/// One broker at a time: two of them on a small machine time each other out.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
static KAFKA: LazyLock<Kafka> = LazyLock::new(Kafka::prepare);

/// The environment of one broker test: Kafka's jars, a private directory, and no concurrent broker.
pub(crate) struct Run {
    pub(crate) kafka: &'static Kafka,
    pub(crate) dir: tempfile::TempDir,
    _alone: MutexGuard<'static, ()>,
}

impl Run {
    /// Waits until no other test runs a broker.
    pub(crate) fn begin() -> Self {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        Self { kafka: &KAFKA, dir: tempfile::tempdir().expect("a temporary directory"), _alone: alone }
    }
}

/// Prints a message, bypassing the test harness's output capture.
pub(crate) fn say(message: &str) {
    // A closed stderr is no reason to fail.
    let _ = writeln!(std::io::stderr(), "broker suite: {message}");
}

/// A Java driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Driver {
    /// `TransactionDriver.java`
    Transactions,
    /// `StoreDriver.java`
    Store,
}

/// Kafka's jars and the compiled drivers.
pub(crate) struct Kafka {
    inner: redrive_kafka::Kafka,
    drivers: PathBuf,
}

impl Kafka {
    fn prepare() -> Self {
        let inner = redrive_kafka::Kafka::for_test();
        let drivers = Path::new(env!("CARGO_TARGET_TMPDIR")).join("broker-driver");
        let sources = ["TransactionDriver.java", "StoreDriver.java", "HistogramReader.java", "Topics.java"];
        inner.compile(&sources, &drivers).expect("the drivers compile");
        // The archive pays off only over many starts.
        if is_deep() {
            inner.archive_classes().expect("a class archive");
        }
        Self { inner, drivers }
    }

    /// Starts a broker with its logs in `dir/data`, and waits until it serves.
    pub(crate) fn start(&self, dir: &Path) -> Broker {
        self.start_with(dir, &[])
    }

    /// Like [`Self::start`], with more settings.
    pub(crate) fn start_with(&self, dir: &Path, settings: &[&str]) -> Broker {
        self.format_and_start(dir, "", settings)
    }

    /// Like [`Self::start_with`], and a new cluster gets `transaction.version` 0.
    pub(crate) fn start_with_old_transactions(&self, dir: &Path, settings: &[&str]) -> Broker {
        self.format_and_start(dir, "--feature transaction.version=0", settings)
    }

    /// `format` has flags for the storage tool, which runs at the first start.
    fn format_and_start(&self, dir: &Path, format: &str, settings: &[&str]) -> Broker {
        let started = self
            .inner
            .clone()
            .with_format_flags(format)
            .start(dir, &[&QUIET[..], &SETTINGS, settings].concat());
        let inner = started.unwrap_or_else(|error| panic!("{error}"));
        Broker { port: inner.port(), inner }
    }

    /// Runs HdrHistogram's own reader over an interval log and returns its output, see `HistogramReader.java`.
    pub(crate) fn read_histograms(&self, log: &Path) -> String {
        output(self.inner.java(&[&self.drivers]).arg("HistogramReader").arg(log)).expect("a readable log")
    }

    /// Runs Kafka's DumpLogSegments over files with these flags and returns its output on both streams.
    pub(crate) fn dump_log(&self, flags: &[&str], files: &[PathBuf]) -> String {
        let files: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
        self.run_tool("DumpLogSegments", &[flags, &["--files", &files.join(",")]].concat())
    }

    /// Runs what `kafka-transactions.sh` runs and returns its output.
    pub(crate) fn transactions_tool(&self, broker: &Broker, args: &[&str]) -> String {
        let address = broker.inner.address();
        self.run_tool("TransactionsCommand", &[&["--bootstrap-server", &address], args].concat())
    }

    /// Gives a running broker another setting, `property=value`.
    pub(crate) fn configure(&self, broker: &Broker, setting: &str) {
        let address = broker.inner.address();
        let of_all = ["--alter", "--entity-type", "brokers", "--entity-default"];
        let args = [&["--bootstrap-server", &address], &of_all[..], &["--add-config", setting]].concat();
        self.run_tool("ConfigCommand", &args);
    }

    /// Runs one of Kafka's tools and returns its output on both streams.
    pub(crate) fn run_tool(&self, class: &str, args: &[&str]) -> String {
        self.inner.tool(class, args).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Starts a driver. `out` appears when it has done what `mode` says.
    pub(crate) fn spawn_driver(
        &self,
        driver: Driver,
        broker: &Broker,
        mode: &str,
        out: &Path,
        more: &[&OsStr],
    ) -> Process {
        let class = match driver {
            Driver::Transactions => "TransactionDriver",
            Driver::Store => "StoreDriver",
        };
        let mut java = self.inner.java(&[&self.drivers]);
        Process(
            java.args([class, &broker.inner.address(), mode])
                .arg(out)
                .args(more)
                .spawn()
                .expect("java starts"),
        )
    }

    /// Runs the driver of transactions to its end and returns what it wrote.
    pub(crate) fn drive(&self, broker: &Broker, mode: &str) -> String {
        self.drive_with(broker, mode, &[])
    }

    /// Like [`Self::drive`], with more arguments.
    pub(crate) fn drive_with(&self, broker: &Broker, mode: &str, more: &[&OsStr]) -> String {
        self.drive_by(Driver::Transactions, broker, mode, more)
    }

    /// Runs a driver to its end and returns what it wrote.
    pub(crate) fn drive_by(&self, driver: Driver, broker: &Broker, mode: &str, more: &[&OsStr]) -> String {
        let out = broker.log_dir().with_file_name(format!("{mode}.answer"));
        // There is one already where the driver ran in this directory before.
        let _ = fs::remove_file(&out);
        let mut driver = self.spawn_driver(driver, broker, mode, &out, more);
        let status = wait_for("the driver to end", DRIVER_LIMIT, || driver.0.try_wait().expect("our child"));
        assert!(status.success(), "the driver failed: {status}");
        fs::read_to_string(out).expect("the driver's answer")
    }

    /// Kills the broker in the middle of many transactions.
    pub(crate) fn crash_under_load(&self, broker: Broker) {
        self.crash_in_a_storm_of(Driver::Transactions, broker, &[]);
    }

    /// Kills the broker during a driver's `storm` workload.
    pub(crate) fn crash_in_a_storm_of(&self, driver: Driver, broker: Broker, more: &[&OsStr]) {
        let warm = broker.log_dir().with_file_name("storm.warm");
        let mut driver = self.spawn_driver(driver, &broker, "storm", &warm, more);
        wait_for("the workload to start", DRIVER_LIMIT, || {
            let ended = driver.0.try_wait().expect("our child");
            assert!(ended.is_none(), "the workload ended by itself: {ended:?}");
            warm.exists().then_some(())
        });
        broker.crash();
    }
}

/// A running broker.
pub(crate) struct Broker {
    inner: redrive_kafka::Broker,
    pub(crate) port: u16,
}

impl Broker {
    /// The broker's application log.
    pub(crate) fn log_file(&self) -> PathBuf {
        self.inner.log_file()
    }

    /// The broker's log directory.
    pub(crate) fn log_dir(&self) -> PathBuf {
        self.inner.log_dir()
    }

    /// Waits until its log has so many lines with a text, and returns them.
    pub(crate) fn await_lines(&self, text: &str, count: usize) -> Vec<String> {
        wait_for(text, DRIVER_LIMIT, || {
            let log = self.inner.log().expect("the broker's log");
            let lines: Vec<_> = log.lines().filter(|line| line.contains(text)).map(str::to_owned).collect();
            (lines.len() >= count).then_some(lines)
        })
    }

    /// Shuts the broker down cleanly, and waits for it.
    pub(crate) fn stop(mut self) {
        self.inner.stop().expect("a clean shutdown");
    }

    /// Kills the broker with SIGKILL.
    pub(crate) fn crash(self) {
        drop(self);
    }
}

/// Polls until there is an answer; panics at the limit.
pub(crate) fn wait_for<T>(what: &str, limit: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    redrive_kafka::wait_for(what, limit, || Ok(poll())).unwrap_or_else(|error| panic!("{error}"))
}
