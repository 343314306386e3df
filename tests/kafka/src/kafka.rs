//! A Kafka release: its jars, and the JVMs that run them.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::{env, fs};

use crate::broker::Broker;
use crate::process::{free_port, output};

/// The release that the tests use.
pub const VERSION: &str = "4.4.0";

/// Settings under which only clients change the transaction log: no cleaning, id expiry or transaction timeouts.
pub const QUIET: [&str; 5] = [
    "transaction.abort.timed.out.transaction.cleanup.interval.ms=86400000",
    "transaction.remove.expired.transaction.cleanup.interval.ms=86400000",
    "transactional.id.expiration.ms=2147483647",
    "log.cleaner.min.cleanable.ratio=1.0",
    "log.retention.ms=-1",
];

const JAVA_VERSION_MIN: u32 = 25;
/// The flags of Kafka's start scripts. They override those of `start.sh`.
const PRODUCTION_FLAGS: &str = "-XX:TieredStopAtLevel=4 -XX:-UseSerialGC -XX:+UseG1GC -XX:MaxGCPauseMillis=20 \
                                -XX:InitiatingHeapOccupancyPercent=35 -XX:+ExplicitGCInvokesConcurrent";

/// JVM tuning for brokers and tools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Jvm {
    /// Fast startup and a small heap, for tests.
    Quick,
    /// The compilers and garbage collector of Kafka's start scripts, for benchmarks.
    Production {
        /// The maximum heap of each process, and the initial heap of a broker or controller.
        heap_mib: u64,
    },
}

/// The jars of one Kafka release.
#[derive(Clone, Debug)]
pub struct Kafka {
    jars: PathBuf,
    class_archive: PathBuf,
    jvm: Jvm,
    format_flags: String,
    plugins: PathBuf,
    broker_options: Option<String>,
}

impl Kafka {
    /// Finds a release in `cache`, or has Maven copy it there.
    pub fn fetch(version: &str, cache: &Path) -> io::Result<Self> {
        let banner = output(Command::new("java").arg("-version"))?;
        if java_version(&banner).is_none_or(|version| version < JAVA_VERSION_MIN) {
            return Err(io::Error::other(format!(
                "Kafka needs Java {JAVA_VERSION_MIN} or newer, found: {banner}"
            )));
        }

        let cache = std::path::absolute(cache)?;
        let jars = cache.join(format!("broker-jars-{version}"));
        output(Command::new("bash").arg(source("fetch-jars.sh")).arg(&jars).env("KAFKA_VERSION", version))
            .map_err(|error| io::Error::other(format!("cannot fetch Kafka {version} with Maven: {error}")))?;

        let class_archive = cache.join(format!("broker-classes-{version}.jsa"));
        Ok(Self {
            jars,
            class_archive,
            jvm: Jvm::Quick,
            format_flags: String::new(),
            plugins: PathBuf::new(),
            broker_options: None,
        })
    }

    /// [Fetches](Self::fetch) [`VERSION`] into cargo's target directory.
    pub fn locate() -> io::Result<Self> {
        let target = env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        Self::fetch(VERSION, &fs::canonicalize(source("../.."))?.join(target))
    }

    /// [Locates](Self::locate) Kafka and a JDK.
    ///
    /// # Panics
    /// If either is missing. A test that calls this must be ignored by default.
    pub fn for_test() -> Self {
        static FOUND: LazyLock<io::Result<Kafka>> =
            LazyLock::new(|| output(Command::new("javac").arg("-version")).and_then(|_| Kafka::locate()));
        match &*FOUND {
            Ok(kafka) => kafka.clone(),
            Err(reason) => panic!("this test needs JDK {JAVA_VERSION_MIN} and Maven: {reason}"),
        }
    }

    /// Sets the JVM tuning. The default is [`Jvm::Quick`].
    #[must_use]
    pub fn with_jvm(self, jvm: Jvm) -> Self {
        Self { jvm, ..self }
    }

    /// Sets space-separated flags for `kafka-storage.sh format`, which runs before a broker's first start.
    #[must_use]
    pub fn with_format_flags(self, flags: &str) -> Self {
        Self { format_flags: flags.to_owned(), ..self }
    }

    /// Adds a directory of classes to the class path of brokers.
    #[must_use]
    pub fn with_plugins(self, dir: &Path) -> Self {
        Self { plugins: dir.to_owned(), ..self }
    }

    /// Sets space-separated JVM options for brokers, such as system properties.
    #[must_use]
    pub fn with_broker_options(self, options: &str) -> Self {
        Self { broker_options: Some(options.to_owned()), ..self }
    }

    /// The directory of the jars.
    pub fn jars(&self) -> &Path {
        &self.jars
    }

    /// Starts a single-node cluster in `dir` with extra `property=value` settings, and waits until it serves.
    pub fn start(&self, dir: &Path, settings: &[&str]) -> io::Result<Broker> {
        let port = free_port()?;
        let mut broker = Broker::spawn(self.server(dir, port, settings), dir, port)?;
        broker.wait_until_started()?;
        Ok(broker)
    }

    /// Creates a class data sharing archive unless it exists. That costs one broker run and halves later startups.
    pub fn archive_classes(&self) -> io::Result<()> {
        if self.class_archive.exists() {
            return Ok(());
        }

        let dir = tempfile::tempdir_in(self.class_archive.with_file_name(""))?;
        let staged = dir.path().join("classes");
        let port = free_port()?;
        let mut command = self.server(dir.path(), port, &QUIET);
        command.env("JDK_JAVA_OPTIONS", format!("\"-XX:ArchiveClassesAtExit={}\"", staged.display()));

        let mut broker = Broker::spawn(command, dir.path(), port)?;
        broker.wait_until_started()?;
        broker.stop()?;

        // A partial archive would crash the JVM.
        fs::rename(staged, &self.class_archive)
    }

    /// Compiles Java sources into `out`. Relative paths start at `tests/broker`.
    pub fn compile(&self, sources: &[&str], out: &Path) -> io::Result<()> {
        self.compile_with(&[], sources, out)
    }

    /// Like [`Self::compile`], and fails on any warning about the sources.
    pub fn compile_strictly(&self, sources: &[&str], out: &Path) -> io::Result<()> {
        // The jars bring annotation processors, and name optional jars that are absent.
        self.compile_with(&["-Xlint:all,-path", "-Werror", "-proc:none"], sources, out)
    }

    fn compile_with(&self, flags: &[&str], sources: &[&str], out: &Path) -> io::Result<()> {
        let mut javac = javac();
        javac.args(flags).args(["-encoding", "UTF-8", "-cp"]).arg(self.jars.join("*")).arg("-d").arg(out);
        output(javac.args(sources.iter().map(|name| source(name)))).map(drop)
    }

    /// Fetches Kafka Streams and compiles `tests/clients/WordCount.java` into `out`. Returns the jars, for a class path.
    pub fn compile_word_count(&self, out: &Path) -> io::Result<PathBuf> {
        let jars = self.jars.with_file_name(format!("streams-jars-{VERSION}"));
        let mut fetch = Command::new(source("fetch-jars.sh"));
        output(fetch.arg(&jars).arg(source("../clients/pom.xml")).env("KAFKA_VERSION", VERSION))?;

        let class_path = jars.join("*");
        let mut javac = javac();
        javac.args(["-Xlint:all", "-Werror", "-cp"]).arg(&class_path).arg("-d").arg(out);
        output(javac.arg(source("../clients/WordCount.java")))?;
        Ok(class_path)
    }

    /// Returns a `java` command with the jars and `class_dirs` on its class path. The caller adds the main class.
    pub fn java(&self, class_dirs: &[&Path]) -> Command {
        // The class archive applies only if the jars come first.
        let mut class_path = self.jars.join("*").into_os_string();
        class_path.extend(class_dirs.iter().flat_map(|dir| [OsStr::new(":"), dir.as_os_str()]));

        let mut java = Command::new("java");
        // Kafka and its codecs need both, and the warnings about them would mix with a tool's output.
        java.args(["--sun-misc-unsafe-memory-access=allow", "--enable-native-access=ALL-UNNAMED"]);
        // The JDK's base archive was written without native access, which the JVM would report on standard output.
        java.arg("-Xlog:cds=off");
        match self.jvm {
            Jvm::Quick => {
                java.args(["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", &self.archive_flag()])
            }
            Jvm::Production { heap_mib } => {
                java.arg(format!("-Xmx{heap_mib}m")).args(PRODUCTION_FLAGS.split(' '))
            }
        };
        java.arg("-cp").arg(class_path).stdin(Stdio::null());
        java
    }

    /// Runs a class of `org.apache.kafka.tools`, such as `TransactionsCommand`, and returns its [`output`].
    pub fn tool(&self, class: &str, args: &[&str]) -> io::Result<String> {
        output(self.java(&[]).arg(format!("org.apache.kafka.tools.{class}")).args(args))
    }

    /// Returns the command that runs a node in `dir`.
    pub(crate) fn server(&self, dir: &Path, port: u16, settings: &[impl AsRef<OsStr>]) -> Command {
        let mut bash = Command::new("bash");
        bash.arg(source("start.sh")).arg(&self.jars).arg(dir).arg(port.to_string()).args(settings);
        match self.jvm {
            Jvm::Quick => bash.env("JDK_JAVA_OPTIONS", format!("\"{}\"", self.archive_flag())),
            Jvm::Production { heap_mib } => {
                bash.env("_JAVA_OPTIONS", PRODUCTION_FLAGS).env("BROKER_HEAP", format!("{heap_mib}m"))
            }
        };
        bash.env("FORMAT_FLAGS", &self.format_flags)
            .envs(self.broker_options.iter().map(|options| ("JAVA_TOOL_OPTIONS", options)))
            .env("BROKER_CLASSES", &self.plugins)
            .stdin(Stdio::null());
        bash
    }

    fn archive_flag(&self) -> String {
        if !self.class_archive.exists() {
            return "-Xshare:auto".to_owned();
        }
        format!("-XX:SharedArchiveFile={}", self.class_archive.display())
    }
}

/// The compiler, on a JVM that is tuned for a short run.
fn javac() -> Command {
    let mut javac = Command::new("javac");
    javac.args(["-J-XX:TieredStopAtLevel=1", "-J-XX:+UseSerialGC"]);
    javac
}

/// The path of a file in `tests/broker`.
fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("broker").join(name)
}

/// Parses the major version from `openjdk version "17.0.15" 2025-04-15`.
fn java_version(banner: &str) -> Option<u32> {
    let quoted = banner.split('"').nth(1)?;
    quoted.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
