//! Runs commands against a cluster, in a temporary directory.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use nix::sys::signal::Signal;
use redrive_kafka::{Cluster, Controllers, Kafka, Process, output};

use crate::common::{Run, command, finish, send_signal, wait_for, write_file};

/// Part of every password in these tests.
pub(super) const SECRET: &str = "hunter2";

/// A user's working directory, client properties and environment.
pub(super) struct Session {
    dir: tempfile::TempDir,
    pub(super) bootstrap: String,
    /// Environment variables of later commands.
    pub(super) env: Vec<(&'static str, String)>,
}

/// A running command, which is killed when this is dropped.
pub(super) struct Background {
    process: Process,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Session {
    pub(super) fn new(bootstrap: String) -> Self {
        Self { dir: redrive_tests::scale::scratch_dir().unwrap(), bootstrap, env: Vec::new() }
    }

    /// For a cluster that starts later, in this directory. The test then sets [`Self::bootstrap`].
    pub(super) fn without_cluster() -> Self {
        Self::new(String::new())
    }

    /// Starts real brokers in the directory `name`, and points later commands at them. `settings` takes a node id.
    pub(super) fn start_cluster(
        &mut self,
        kafka: &Kafka,
        name: &str,
        brokers: usize,
        settings: impl Fn(i32) -> Vec<String>,
    ) -> Cluster {
        let cluster = Cluster::start(kafka, &self.path(name), brokers, Controllers::First, settings).unwrap();
        self.bootstrap = cluster.bootstrap();
        cluster
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    pub(super) fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        write_file(self.path(name), bytes);
    }

    /// Sets the client properties of later commands.
    pub(super) fn configure(&self, lines: &[&str]) {
        write_file(self.path("client.properties"), lines.join("\n"));
    }

    /// Runs a command line, in which `@` stands for the connection options.
    pub(super) fn run(&self, line: &str) -> Run {
        let run = finish(&mut self.command(line));
        assert!(!run.stderr.contains(SECRET) && !run.text().contains(SECRET), "{}", run.stderr);
        run
    }

    /// Asserts the exit status and a message. A live command that is to fail does not retry, unless it has a `--timeout`.
    #[track_caller]
    pub(super) fn says(&self, line: &str, code: i32, message: &str) {
        let is_live = line.contains('@') || line.contains("--bootstrap-server");
        let timeout = if is_live && code == 3 && !line.contains("--timeout") { "--timeout 0s" } else { "" };
        let run = self.run(&format!("{line} {timeout}"));
        assert!(run.code == Some(code) && run.stderr.contains(message), "no {message:?} in {run:?}");
    }

    /// Starts a command line. Its output goes to files named after its first five characters, such as `probe.out` and
    /// `probe.err`.
    pub(super) fn spawn(&self, line: &str) -> Background {
        let [stdout, stderr] = ["out", "err"].map(|stream| self.path(&format!("{}.{stream}", &line[..5])));
        let mut command = self.command(line);
        command.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
        Background { process: Process(command.spawn().unwrap()), stdout, stderr }
    }

    /// Runs another program.
    pub(super) fn tool(&self, line: &str) {
        let (program, args) = line.split_once(' ').unwrap();
        output(Command::new(program).args(args.split_whitespace()).current_dir(&self.dir)).unwrap();
    }

    /// Copies `tests/fixtures/tls`. It has the CAs `ca` and `other`, and `node`, a certificate from `ca` for 127.0.0.1.
    pub(super) fn create_certificates(&self) {
        for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/tls")).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), self.dir.path().join(file.file_name())).unwrap();
        }
    }

    fn command(&self, line: &str) -> Command {
        let config =
            if self.path("client.properties").exists() { "--command-config client.properties" } else { "" };
        let line = line.replace('@', &format!("--bootstrap-server {} {config}", self.bootstrap));
        let mut command = command();
        // The credentials, CAs and proxies of the user who runs the tests stay out of reach.
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command.args(line.split_whitespace()).current_dir(&self.dir).env("TMPDIR", self.dir.path());
        command.env("HOME", self.dir.path()).envs(self.env.clone());
        command
    }
}

impl Background {
    /// Waits for a text on either stream.
    pub(super) fn wait_for(&mut self, text: &str) {
        wait_for(text, || {
            let status = self.process.0.try_wait().unwrap();
            let output = [&self.stdout, &self.stderr].map(|path| fs::read_to_string(path).unwrap()).concat();
            assert!(status.is_none() || output.contains(text), "{status:?}: {output}");
            output.contains(text)
        });
    }

    pub(super) fn signal(&self, signal: Signal) {
        send_signal(&self.process.0, signal);
    }

    pub(super) fn stop(self, signal: Signal) -> Run {
        self.signal(signal);
        self.finish()
    }

    pub(super) fn finish(mut self) -> Run {
        wait_for("the exit", || self.process.0.try_wait().unwrap().is_some());
        let code = self.process.0.wait().unwrap().code();
        Run { code, stdout: fs::read(self.stdout).unwrap(), stderr: fs::read_to_string(self.stderr).unwrap() }
    }
}

/// Parses a list of bootstrap servers.
pub(super) fn addresses(bootstrap: &str) -> Vec<SocketAddr> {
    bootstrap.split(',').map(|address| address.parse().unwrap()).collect()
}

/// The client properties of a login with a password.
pub(super) fn jaas(mechanism: &str, user: &str, password: &str) -> String {
    format!(
        "sasl.mechanism={mechanism}\nsasl.jaas.config=a.LoginModule required \\\n  username='{user}' password=\"{password}\";"
    )
}
