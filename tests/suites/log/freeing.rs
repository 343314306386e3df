//! The disk space of deleted segments is freed in steps, unless the file is still in use.
//!
//! Only some file systems can prove that a file is unused, so the tests that count steps on a real one are ignored.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use redrive::io::{FileSystem, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig};
use redrive::testing::{CrashFault, Operation};
use redrive::types::Offset;
use redrive_tests::harness::faults::{Ending, KILL, POWER_LOSS, Sweep, disk_with};
use redrive_tests::harness::log::{Fixture, NOW, bounds, lead, log_name};
use redrive_tests::logs::{BatchSpec, RecordSpec};
use tempfile::TempDir;

use crate::support::{compact, counting};

/// The batches of the first segment. They make it a little larger than 3 MiB, where the first step ends.
const BATCHES: i64 = 4;
const VALUE_BYTES: usize = 800_000;

fn config() -> LogConfig {
    LogConfig { cleanup_policy: CleanupPolicy::COMPACT, segment_index_bytes: 1024, ..LogConfig::default() }
}

fn append(log: &Log, value_bytes: usize) {
    let records = vec![RecordSpec::new(0, b"key".to_vec(), Some(vec![7; value_bytes]))];
    lead(log, &BatchSpec { base_timestamp: NOW, records, ..BatchSpec::default() });
}

/// Writes a large segment, and a small one whose record supersedes all of it.
fn fill(log: &Log) {
    (0..BATCHES).for_each(|_| append(log, VALUE_BYTES));
    log.roll(NOW).expect("a roll");
    append(log, 1);
    log.roll(NOW).expect("a roll");
    log.update_high_watermark(log.log_end_offset()).expect("an offset");
    log.flush(log.log_end_offset()).expect("flushed");
}

fn compact_and_free(log: &Log) -> Result<usize, redrive::Error> {
    compact(log)?;
    log.remove_deleted(i64::MAX)
}

/// Starts to use the log's first segment, which has this path, and returns what reads all its bytes later.
type StartUse = fn(&Log, &Path) -> Box<dyn Read>;

/// Returns the attempts to shorten the file.
fn assert_whole_after_a_pass(user: &str, start_use: StartUse) -> usize {
    let (storage, attempts) = counting(Arc::new(FileSystem), |call| call == "shorten");
    let temporary = TempDir::new().expect("a directory");
    let dir = Fixture::on(storage, temporary.path().join("t-0"));
    let log = dir.open(&config());
    fill(&log);
    let expected = dir.file(log_name(0));

    let mut reader = start_use(&log, &dir.path(log_name(0)));
    assert_eq!(compact_and_free(&log).expect("a pass"), 2, "{user}");

    let mut found = Vec::new();
    reader.read_to_end(&mut found).expect("readable");
    assert!(found == expected, "{user} has read {} of {} bytes", found.len(), expected.len());
    attempts.load(Ordering::Relaxed)
}

/// Opens its file at the first read.
struct Link(std::path::PathBuf, Option<File>);

impl Read for Link {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.1.get_or_insert_with(|| File::open(&self.0).expect("the link")).read(buffer)
    }
}

/// Runs a shell command on a file, and returns its output once that has begun. The full pipe then stops the command.
fn output_of(script: &str, path: &Path) -> Box<dyn Read> {
    #[expect(clippy::zombie_processes, reason = "it ends when its output is read")]
    let child = Command::new("sh").args(["-c", script]).arg(path).stdout(Stdio::piped()).spawn().expect("sh");
    let mut output = child.stdout.expect("a pipe");
    let mut first = [0];
    output.read_exact(&mut first).expect("a byte");
    Box::new(io::Cursor::new(first).chain(output))
}

/// Sends the bytes around the end of the first step, which then wait in the socket after the region is dropped.
fn send_to_socket(log: &Log, _: &Path) -> Box<dyn Read> {
    const SENT: std::ops::Range<usize> = (3 << 20) - 10_000..(3 << 20) + 10_000;
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let peer = TcpStream::connect(listener.local_addr().expect("an address")).expect("connected");
    let (socket, _) = listener.accept().expect("a connection");

    let bytes = log.view().segments()[0].bytes().expect("mapped");
    let mut sent = 0;
    while sent < SENT.len() {
        sent += bytes.slice(SENT).send_to(&socket, sent).expect("sent");
    }
    socket.shutdown(Shutdown::Write).expect("shut down");
    let before = io::Cursor::new(bytes[..SENT.start].to_vec());
    let after = io::Cursor::new(bytes[SENT.end..].to_vec());
    Box::new(before.chain(peer).chain(after))
}

/// Each user, and the attempts to shorten the file on ext4. The one attempt on a file that is open is refused.
const USERS: [(&str, StartUse, std::ops::RangeInclusive<usize>); 7] = [
    ("a copy in memory", |_, path| Box::new(io::Cursor::new(fs::read(path).expect("a file"))), 3..=13),
    ("a socket", send_to_socket, 3..=13),
    ("a descriptor", |_, path| Box::new(File::open(path).expect("a file")), 1..=1),
    (
        "a region",
        |log, _| Box::new(io::Cursor::new(log.view().segments()[0].bytes().expect("mapped"))),
        1..=1,
    ),
    (
        "a mapping whose descriptor is closed",
        |_, path| {
            Box::new(io::Cursor::new(FileSystem.open(path).and_then(|file| file.map()).expect("mapped")))
        },
        1..=1,
    ),
    ("another process", |_, path| output_of(r#"cat "$0""#, path), 1..=1),
    (
        "a hard link",
        |log, path| {
            let link = log.directory().with_file_name("link");
            fs::hard_link(path, &link).expect("a link");
            Box::new(Link(link, None))
        },
        0..=0,
    ),
];

#[test]
fn each_user_of_a_segment_reads_all_of_it_after_its_removal() {
    for (user, start_use, _) in USERS {
        assert_whole_after_a_pass(user, start_use);
    }
}

#[test]
#[ignore = "needs ext4, cp and tar; run by .ci/run external"]
fn a_segment_on_ext4_is_shortened_in_steps_only_if_it_is_unused() {
    let backups: [(&str, StartUse, _); 2] = [
        ("cp", |_, path| output_of(r#"cp "$0" /dev/stdout"#, path), 1..=1),
        ("tar", |_, path| output_of(r#"tar -cPf - "$0" 2>/dev/null | tar -xPOf -"#, path), 1..=1),
    ];
    for (user, start_use, expected) in USERS.into_iter().chain(backups) {
        let attempts = assert_whole_after_a_pass(user, start_use);
        assert!(expected.contains(&attempts), "{attempts} attempts with {user}");
    }
}

#[test]
fn a_fault_at_any_step_of_the_removal_and_freeing_loses_nothing() {
    let prepared = |seed| {
        let disk = disk_with("/log", seed);
        let dir = Fixture::on(Arc::new(disk.clone()), "/log/t-0");
        let log = dir.open(&config());
        fill(&log);
        (disk, dir, log)
    };

    let (disk, _, log) = prepared(0);
    let start = disk.operations();
    compact_and_free(&log).expect("a pass");
    let trace = disk.trace().split_off(start);
    let first_removal =
        trace.iter().rposition(|operation| matches!(operation, Operation::Rename { .. })).expect("a swap");
    let lengths = trace[first_removal..].iter().filter_map(|operation| match operation {
        Operation::SetLen { len, .. } => Some(*len),
        _ => None,
    });
    let lengths = Vec::from_iter(lengths);
    assert!(matches!(lengths[..], [3_145_728, _, _, .., 0]), "{lengths:?}");

    Sweep::of(&[KILL, POWER_LOSS, (CrashFault::Io, Ending::PowerLoss)]).at(
        first_removal..trace.len(),
        |case| {
            let (disk, dir, log) = prepared(case.seed);
            case.inject(&disk);
            let _ = compact_and_free(&log);
            drop(log);
            case.end(&disk);

            let (log, _) = dir.open_unclean(&config());
            assert_eq!(bounds(&log), [(BATCHES, BATCHES)]);
            assert_eq!(log.log_end_offset(), Offset(BATCHES + 1));
        },
    );
}
