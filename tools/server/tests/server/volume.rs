//! Small file systems for a server's directory. They are mounted in a namespace, so they vanish with the test.

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use redrive_kafka::{Process, output};

use crate::programs::SERVER;

/// A mount namespace with a tmpfs.
pub(crate) struct Volume {
    /// Keeps the namespace alive while no server runs in it.
    holder: Process,
    /// Whether the mount namespace is inside a user namespace.
    has_own_user: bool,
}

impl Volume {
    /// Mounts a tmpfs at `dir`. It needs no privileges.
    pub(crate) fn tmpfs(dir: &Path, mib: u32) -> Self {
        Self::new(dir, mib, true)
    }

    /// Like [`tmpfs`](Self::tmpfs), in a namespace that can also mount loop devices. It needs root.
    pub(crate) fn privileged_tmpfs(dir: &Path, mib: u32) -> Self {
        Self::new(dir, mib, false)
    }

    fn new(dir: &Path, mib: u32, has_own_user: bool) -> Self {
        std::fs::create_dir_all(dir).unwrap();

        // `cat` waits for input, and so keeps the process alive.
        let script = format!("mount -t tmpfs -o size={mib}m none \"$0\" && echo mounted && exec cat");
        let mut unshare = Command::new("unshare");
        unshare
            .args(has_own_user.then_some("--map-root-user"))
            .args(["--mount", "sh", "-c", &script])
            .arg(dir);
        let spawned = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut holder = Process(spawned.expect("this test needs unshare"));

        let answer = BufReader::new(holder.0.stdout.take().unwrap()).lines().next();
        assert!(answer.is_some(), "this test needs to mount a tmpfs in a namespace");
        Self { holder, has_own_user }
    }

    /// The command line that runs the server in the namespace.
    pub(crate) fn server(&self) -> Vec<OsString> {
        self.command_line(SERVER)
    }

    pub(crate) fn command(&self, program: &str) -> Command {
        let line = self.command_line(program);
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]);
        command
    }

    /// Runs a shell script in a directory of the namespace.
    pub(crate) fn run(&self, dir: &Path, script: &str) -> std::io::Result<String> {
        output(self.command("sh").args(["-c", &format!("cd \"$0\" && {script}")]).arg(dir))
    }

    /// Takes all free space of the file system at `dir` with the file `filler`, as another program might.
    pub(crate) fn fill(&self, dir: &Path) {
        let error = self.run(dir, "LC_ALL=C dd if=/dev/zero bs=4k >>filler").unwrap_err();
        assert!(error.to_string().contains("No space left"), "{error}");
    }

    fn command_line(&self, program: &str) -> Vec<OsString> {
        let target = format!("--target={}", self.holder.0.id());
        let mut line = vec!["nsenter", &target, "--mount"];
        if self.has_own_user {
            line.extend(["--user", "--preserve-credentials"]);
        }
        line.push(program);
        line.into_iter().map(OsString::from).collect()
    }
}
