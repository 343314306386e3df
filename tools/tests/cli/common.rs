//! Running the built command, and small logs for it to run on.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive_tests::corpus;
use redrive_tests::logs::{
    BatchSpec, RecordSpec, SegmentFile, TRANSACTIONAL, TopicPartitions, TransactionValue, encode_key,
    write_partition,
};
use redrive_tests::scale::scratch_dir;
use serde_json::Value;
use tempfile::TempDir;

/// A command that runs this long is considered hung.
const HANGS_AFTER: Duration = Duration::from_secs(60);

// The states of a transaction, as the transaction log stores them.
pub(crate) const EMPTY: i8 = 0;
pub(crate) const ONGOING: i8 = 1;
pub(crate) const PREPARE_COMMIT: i8 = 2;
pub(crate) const PREPARE_ABORT: i8 = 3;
pub(crate) const COMPLETE_COMMIT: i8 = 4;
pub(crate) const COMPLETE_ABORT: i8 = 5;

// The outcomes that `BatchSpec::marker` takes.
pub(crate) const COMMIT: bool = true;
pub(crate) const ABORT: bool = false;

pub(crate) type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// The bytes of a batch that its length field does not count: the base offset and the length itself.
pub(crate) const LOG_OVERHEAD: usize = 12;

/// The command, without the environment variables that affect it.
pub(crate) fn command() -> Command {
    // Under `nohup` the command would inherit an ignored SIGHUP. It inherits a handled signal with the default action.
    static HANDLE_HANGUP: Once = Once::new();
    HANDLE_HANGUP.call_once(|| {
        let always = Arc::new(AtomicBool::new(true));
        signal_hook::flag::register_conditional_default(libc::SIGHUP, always).unwrap();
    });
    let mut command = Command::new(env!("CARGO_BIN_EXE_redrive"));
    command.env_remove("NO_COLOR").env_remove("CLICOLOR").env_remove("CLICOLOR_FORCE");
    command.env_remove("RUST_BACKTRACE").env_remove("RUST_LOG").stdin(Stdio::null());
    command
}

/// The exit status and output of a run.
pub(crate) struct Run {
    pub(crate) code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: String,
}

impl fmt::Debug for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}\n{}{}", self.code, String::from_utf8_lossy(&self.stdout), self.stderr)
    }
}

impl Run {
    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).expect("output is UTF-8")
    }

    /// The one JSON document of the output.
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|e| panic!("{e} in {:?}", self.text()))
    }

    /// Parses one JSON object per line.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.text().lines().map(|line| serde_json::from_str(line).expect("a line is JSON")).collect()
    }

    /// Asserts the exit status, and that the command did not panic.
    pub(crate) fn expect(self, code: i32) -> Self {
        let head: String = String::from_utf8_lossy(&self.stdout).chars().take(500).collect();
        assert_eq!(self.code, Some(code), "stderr {:?}, stdout {head:?}", self.stderr);
        assert!(!self.stderr.contains("panicked"), "{}", self.stderr);
        self
    }

    /// Asserts that the standard output contains `part` exactly.
    #[track_caller]
    pub(crate) fn prints(&self, part: &str) -> &Self {
        assert_contains(self.text(), part);
        self
    }

    /// Asserts that the standard error contains `part` exactly.
    #[track_caller]
    pub(crate) fn warns(&self, part: &str) -> &Self {
        assert_contains(&self.stderr, part);
        self
    }

    /// Asserts that the standard output or the standard error contains `part`, ignoring line breaks.
    #[track_caller]
    pub(crate) fn says(&self, part: &str) -> &Self {
        assert_contains(&single_spaced(&format!("{} {}", self.text(), self.stderr)), part);
        self
    }

    /// The standard output with single spaces, however it was wrapped.
    pub(crate) fn unwrapped(&self) -> String {
        single_spaced(self.text())
    }
}

pub(crate) fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Asserts that `output` contains `part` exactly, including its white space.
#[track_caller]
pub(crate) fn assert_contains(output: &str, part: &str) {
    assert!(output.contains(part), "{part:?} is not in:\n{output}");
}

/// Asserts that `output` does not contain `part`.
#[track_caller]
pub(crate) fn assert_lacks(output: &str, part: &str) {
    assert!(!output.contains(part), "{part:?} is in:\n{output}");
}

/// Runs the command to its end.
pub(crate) fn redrive<A: AsRef<OsStr>>(args: impl IntoIterator<Item = A>) -> Run {
    finish(command().args(args))
}

/// Runs the subcommand `name` on a path.
pub(crate) fn redrive_on(name: &str, path: &Path, options: &[&str]) -> Run {
    finish(command().arg(name).arg(path).args(options))
}

/// Runs a command line, whose words are separated by spaces, in a working directory.
pub(crate) fn redrive_in(dir: impl AsRef<Path>, line: &str) -> Run {
    finish(command().current_dir(dir).args(line.split(' ')))
}

/// Runs a prepared command to its end, and fails if it hangs.
pub(crate) fn finish(command: &mut Command) -> Run {
    finish_within(HANGS_AFTER, command)
}

/// Like [`finish`], for a command that may take longer.
pub(crate) fn finish_within(limit: Duration, command: &mut Command) -> Run {
    let child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the command can be started");
    let pid = Pid::from_raw(child.id().cast_signed());
    let (done, is_done) = std::sync::mpsc::channel();
    let watch = std::thread::spawn(move || {
        let hangs = is_done.recv_timeout(limit).is_err();
        if hangs {
            let _ = kill(pid, Signal::SIGKILL);
        }
        hangs
    });
    let Output { status, stdout, stderr } = child.wait_with_output().expect("the command can be waited for");
    let _ = done.send(());
    assert!(!watch.join().expect("the watch ends"), "{command:?} hangs");
    Run { code: status.code(), stdout, stderr: String::from_utf8_lossy(&stderr).into_owned() }
}

/// The log directory of the corpus's plain case: 5,000 ids in 50 partitions.
pub(crate) fn plain() -> String {
    corpus::plain_data_dir().to_string_lossy().into_owned()
}

/// Waits until a condition holds.
pub(crate) fn wait_for(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        assert!(start.elapsed() < HANGS_AFTER, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

pub(crate) fn send_signal(child: &Child, signal: Signal) {
    kill(Pid::from_raw(child.id().cast_signed()), signal).unwrap();
}

/// Whether a process has a handler for SIGINT.
pub(crate) fn handles_interrupt(pid: u32) -> bool {
    const SIGINT_BIT: u64 = 1 << 1;
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| {
        status
            .lines()
            .find_map(|line| line.strip_prefix("SigCgt:"))
            .and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .is_some_and(|mask| mask & SIGINT_BIT != 0)
    })
}

/// Locks a log directory as a running broker does (`FileChannel.tryLock`), until the result is dropped.
pub(crate) fn hold(root: &Path) -> File {
    let lock = File::create(root.join(".lock")).unwrap();
    let whole = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    fcntl(&lock, FcntlArg::F_SETLK(&whole)).unwrap();
    lock
}

/// Copies a case of the corpus, and returns the copy with its first log directory.
pub(crate) fn copy_of(case: &str) -> (TempDir, PathBuf) {
    let dir = scratch_dir().unwrap();
    let root = corpus::case(case).copy_to(dir.path()).unwrap()[0].canonicalize().unwrap();
    (dir, root)
}

/// Writes a file, and creates the directories above it.
#[track_caller]
pub(crate) fn write_file(path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) {
    fs::create_dir_all(path.as_ref().parent().unwrap()).unwrap();
    fs::write(path, bytes).unwrap();
}

#[track_caller]
pub(crate) fn edit_file(path: impl AsRef<Path>, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(&path).unwrap();
    edit(&mut bytes);
    fs::write(path, bytes).unwrap();
}

pub(crate) fn mark_clean_shutdown(root: &Path) {
    write_file(root.join(".kafka_cleanshutdown"), r#"{"version":0,"brokerEpoch":1}"#);
}

/// Gives a log directory to a node. All such nodes are in the cluster `AAAAAAAAAAAAAAAAAAAAAQ`.
pub(crate) fn write_identity(root: &Path, node: i32) {
    let identity = format!("version=1\nnode.id={node}\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n");
    write_file(root.join("meta.properties"), identity);
}

pub(crate) fn topic_partitions(topic: &[u8], ids: impl IntoIterator<Item = i32>) -> TopicPartitions {
    TopicPartitions { topic: topic.to_vec(), partition_ids: Vec::from_iter(ids), tags: Vec::new() }
}

/// A value of the transaction log. An ongoing or prepared transaction has the partitions orders-0 and orders-3.
pub(crate) fn value(status: i8) -> TransactionValue {
    let partitions = (status != EMPTY).then(|| {
        if status >= COMPLETE_COMMIT {
            return Vec::new();
        }
        vec![topic_partitions(b"orders", [3, 0])]
    });
    TransactionValue { status, partitions, ..TransactionValue::default() }
}

/// Batches of one record each from offset 0 on; a record without a value is a tombstone.
pub(crate) fn batches(records: &[(&[u8], Option<TransactionValue>)]) -> Vec<BatchSpec> {
    let batch = |(offset, (id, value)): (usize, &(&[u8], Option<TransactionValue>))| {
        BatchSpec::single(
            i64::try_from(offset).expect("a small log"),
            encode_key(0, id),
            value.as_ref().map(TransactionValue::encode),
        )
    };
    records.iter().enumerate().map(batch).collect()
}

/// Like [`batches`], for records that each put an id in a state.
pub(crate) fn states(records: &[(&str, i8)]) -> Vec<BatchSpec> {
    let records = records.iter().map(|(id, status)| (id.as_bytes(), Some(value(*status))));
    batches(&Vec::from_iter(records))
}

/// A transactional data batch.
pub(crate) fn data(base_offset: i64, producer_id: i64, values: &[&str]) -> BatchSpec {
    let record = |(delta, value): (usize, &&str)| {
        let delta = i32::try_from(delta).expect("a small batch");
        RecordSpec::new(delta, b"k".to_vec(), Some(value.as_bytes().to_vec()))
    };
    BatchSpec {
        base_offset,
        attributes: TRANSACTIONAL,
        producer_id,
        producer_epoch: 0,
        base_sequence: 0,
        records: values.iter().enumerate().map(record).collect(),
        ..BatchSpec::default()
    }
}

/// Like [`write_topic`], for a partition of `__transaction_state`.
pub(crate) fn write_log(root: &Path, partition: i32, batches: &[BatchSpec]) -> PathBuf {
    write_topic(root, &format!("__transaction_state-{partition}"), batches)
}

/// Writes a partition of one segment under a root, and returns the path of the segment.
pub(crate) fn write_topic(root: &Path, name: &str, batches: &[BatchSpec]) -> PathBuf {
    let dir = root.join(name);
    let bytes = batches.iter().map(BatchSpec::encode).collect::<Vec<_>>().concat();
    let segment = SegmentFile { base_offset: 0, bytes };
    write_partition(&dir, std::slice::from_ref(&segment)).expect("the directory can be written");
    dir.join(segment.file_name())
}

/// Every file below a directory with length and time of the last change.
pub(crate) fn listing(dir: &Path) -> Vec<(PathBuf, u64, std::time::SystemTime)> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).expect("a directory can be listed") {
            let entry = entry.expect("a directory can be listed");
            let metadata = entry.metadata().expect("readable metadata");
            if metadata.is_dir() {
                dirs.push(entry.path());
            }
            found.push((entry.path(), metadata.len(), metadata.modified().expect("a time of change")));
        }
    }
    found.sort();
    found
}

/// Every file below a directory, with its bytes. Skips the lock file, because closing it would release this process's
/// lock.
pub(crate) fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = listing(dir).into_iter().map(|(path, ..)| path);
    let paths = paths.filter(|path| path.is_file() && !path.ends_with(".lock"));
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}
