//! Log directories on real disks: locks, links, pipes, several directories, and read failures.

use std::env;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::num::NonZero;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use redrive::Error;
use redrive::error::Reason;
use redrive::io::{FileSystem, Storage};
use redrive::log_dir::NoticeKind;
use redrive::replay::{IoChoice, IoUsed, Loaded, Replay};
use redrive::testing::Fault;
use redrive_tests::harness::replay::{PARTITION, ROOT, Root, run_one};
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};

/// Tells the child process which file to lock.
const HOLD: &str = "REDRIVE_TEST_HOLD";

/// Between fork and exec a child shares every open file of this process, and keeps a lock of an open file description
/// alive after the parent dropped it. So no child starts while a test checks such a lock.
static FORK: Mutex<()> = Mutex::new(());

fn batch(offset: i64, id: &str) -> Vec<u8> {
    let value = TransactionValue { producer_id: offset, ..TransactionValue::default() };
    BatchSpec::single(offset, encode_key(0, id.as_bytes()), Some(value.encode())).encode()
}

/// One segment with a record for each id.
fn log(ids: &[&str]) -> [SegmentFile; 1] {
    let batches = ids.iter().enumerate().map(|(offset, id)| batch(offset as i64, id));
    [SegmentFile { base_offset: 0, bytes: batches.flatten().collect() }]
}

fn replay(roots: &[&Path]) -> Replay {
    Replay::open(Arc::new(FileSystem), roots)
        .expect("log directories")
        .skip_refused()
        .threads(NonZero::<usize>::MIN)
}

fn ids(loaded: &Loaded) -> Vec<String> {
    let mut ids: Vec<_> = loaded
        .maps()
        .flat_map(|map| map.iter())
        .map(|entry| entry.expect("still there").id().into_owned())
        .collect();
    ids.sort();
    ids
}

/// A request to lock a whole file.
fn lock(kind: i32) -> libc::flock {
    libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

/// Another process that holds a lock as Java's FileChannel takes it.
struct Holder {
    child: Child,
    /// Kept open: the child's test harness writes to it at its end.
    _output: BufReader<ChildStdout>,
}

impl Holder {
    fn of(path: &Path) -> Self {
        let fork = FORK.lock().unwrap_or_else(PoisonError::into_inner);
        let mut child = Command::new(env::current_exe().expect("this test"))
            .args(["--exact", "file_system::a_lock_of_another_open_file_is_seen", "--nocapture"])
            .env(HOLD, path)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a child process");
        drop(fork);

        let mut output = BufReader::new(child.stdout.take().expect("its output"));
        let held = output.by_ref().lines().map_while(Result::ok).any(|line| line.ends_with("held"));
        assert!(held, "the child process took no lock");
        Self { child, _output: output }
    }

    /// Lets the child exit.
    fn end(mut self) {
        self.child.stdin.take().expect("its input").write_all(b"end\n").unwrap();
        assert!(self.child.wait().expect("ended").success());
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        // Closing its input ends the child, also after a failed test.
        drop(self.child.stdin.take());
        let _ = self.child.wait();
    }
}

/// In the child process this holds the lock until its input ends. Otherwise it tests lock detection within
/// one process.
#[test]
fn a_lock_of_another_open_file_is_seen() {
    if let Some(path) = env::var_os(HOLD) {
        let file = File::options().write(true).open(path).expect("the lock file");
        fcntl(&file, FcntlArg::F_SETLK(&lock(libc::F_WRLCK))).expect("locked");
        println!("held");
        io::stdin().read_to_end(&mut Vec::new()).expect("the end of the input");
        return;
    }

    let _fork = FORK.lock().unwrap_or_else(PoisonError::into_inner);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(".lock");
    assert!(!FileSystem.is_locked(&path).expect("no file is no lock"));

    let file = File::create(&path).expect("created");
    assert!(!FileSystem.is_locked(&path).expect("not locked"));

    fcntl(&file, FcntlArg::F_OFD_SETLK(&lock(libc::F_WRLCK))).expect("locked");
    assert!(FileSystem.is_locked(&path).expect("locked"));
    assert!(FileSystem.is_locked(&path).expect("a check changes nothing"));

    drop(file);
    assert!(!FileSystem.is_locked(&path).expect("free again"));
}

#[test]
fn a_locked_directory_is_not_mapped_and_is_reported_as_moving() {
    let dir = tempfile::tempdir().unwrap();
    Root::of(&log(&["a", "b"])).file(".lock", &b""[..]).on_disk(dir.path());
    let lock = dir.path().join(".lock");
    let holder = Holder::of(&lock);

    for (io, used) in [(IoChoice::Auto, IoUsed::Pread), (IoChoice::Pread, IoUsed::Pread)] {
        let loaded = replay(&[dir.path()]).io(io).run().expect("a load");
        assert_eq!(loaded.io, used);
        assert!(loaded.is_moving);
        assert_eq!(ids(&loaded).len(), 2);
    }

    // The lock also covers a partition that is given alone.
    let loaded = replay(&[&dir.path().join(PARTITION)]).run().expect("a load");
    assert_eq!(loaded.io, IoUsed::Pread);
    assert!(loaded.is_moving);

    match replay(&[dir.path()]).io(IoChoice::Mmap).run() {
        Err(Error::HeldByBroker { path }) => assert_eq!(path, dir.path().canonicalize().expect("a path")),
        other => panic!("{other:?}"),
    }

    // One locked directory of several is enough.
    let other = tempfile::tempdir().unwrap();
    Root::default().partition("__transaction_state-1", &log(&["c"])).on_disk(other.path());
    let loaded = replay(&[other.path(), dir.path()]).run().expect("a load");
    assert_eq!(loaded.io, IoUsed::Pread);
    assert!(loaded.is_moving);
    assert_eq!(ids(&loaded).len(), 3);
    assert!(FileSystem.is_locked(&lock).unwrap(), "the checks must not release the lock");

    holder.end();
    assert!(!replay(&[dir.path()]).run().expect("a load").is_moving);
    assert!(replay(&[dir.path()]).io(IoChoice::Mmap).run().is_ok());
}

#[test]
#[ignore = "needs io_uring; run by .ci/run external"]
fn io_uring_reads_a_locked_directory_and_follows_a_link_inside_it() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    Root::of(&log(&["a"])).file(".lock", &b""[..]).on_disk(root);
    redrive_tests::harness::replay::require_uring(root);
    fs::write(root.join("elsewhere"), batch(1, "inside")).expect("written");
    symlink(root.join("elsewhere"), root.join(PARTITION).join("00000000000000000001.log")).expect("a link");

    let holder = Holder::of(&root.join(".lock"));
    let loaded = replay(&[root]).io(IoChoice::Uring).run().expect("a load");
    assert_eq!(loaded.io, IoUsed::Uring);
    assert!(loaded.is_moving);
    assert_eq!(ids(&loaded), ["a", "inside"]);
    holder.end();
}

/// Kafka uses fcntl(2) locks.
#[test]
fn an_flock_lock_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    Root::of(&log(&["a"])).file(".lock", &b""[..]).on_disk(dir.path());
    let file = File::open(dir.path().join(".lock")).expect("the lock file");
    file.lock().expect("locked by flock");
    assert!(!replay(&[dir.path()]).run().expect("a load").is_moving);
    assert!(replay(&[dir.path()]).io(IoChoice::Mmap).run().is_ok());
}

#[test]
fn several_directories_load_together_unless_they_share_a_partition() {
    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    Root::of(&log(&["a"])).partition("__transaction_state-2", &log(&["c"])).on_disk(first.path());
    Root::default().partition("__transaction_state-1", &log(&["b"])).clean().on_disk(second.path());
    let loaded = replay(&[first.path(), second.path()]).run().expect("a load");
    assert_eq!(ids(&loaded), ["a", "b", "c"]);
    let numbers = loaded.partitions.iter().map(|outcome| outcome.topic_partition.partition);
    assert!(numbers.eq(0..3), "by partition number, across directories");

    // A directory that is given under two names counts once.
    let link = second.path().join("again");
    symlink(first.path(), &link).expect("a link");
    let loaded = replay(&[first.path(), &link, first.path()]).run().expect("a load");
    assert_eq!(ids(&loaded), ["a", "c"]);

    // A partition in two directories is refused, the others load.
    Root::default().partition("__transaction_state-2", &log(&["x"])).on_disk(second.path());
    let loaded = replay(&[first.path(), second.path()]).run().expect("a load");
    assert_eq!(ids(&loaded), ["a", "b"]);
    match loaded.partitions[2].error() {
        Some(Error::DuplicatePartition { partition, first: one, second: other }) => {
            assert_eq!(partition.to_string(), "__transaction_state-2");
            assert!(one.starts_with(first.path()));
            assert!(other.starts_with(second.path()));
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(loaded.get("c"), Err(Error::Incomplete { .. })));
}

#[test]
fn a_path_that_is_not_a_log_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let open = |path: &Path| Replay::open(Arc::new(FileSystem), [path]).expect_err("no log directory");
    assert!(matches!(open(&dir.path().join("missing")), Error::Io { .. }));

    let file = dir.path().join("file");
    fs::write(&file, b"x").expect("written");
    assert!(matches!(open(&file), Error::Io { .. }));
    fs::remove_file(&file).expect("removed");

    assert!(matches!(open(dir.path()), Error::NotALogDirectory { .. }));
    fs::create_dir(dir.path().join("sub")).expect("created");
    let error = open(dir.path());
    assert!(matches!(error, Error::NotALogDirectory { .. }), "{error}");
    assert!(error.to_string().contains(&dir.path().display().to_string()));

    // A single partition is accepted.
    Root::of(&log(&["a"])).on_disk(dir.path());
    assert_eq!(ids(&replay(&[&dir.path().join(PARTITION)]).run().expect("a load")), ["a"]);
}

/// The log would be incomplete without such a segment. No pipe may block the load.
#[test]
fn a_segment_that_is_not_a_regular_file_in_the_log_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let outside = tempfile::tempdir().unwrap();
    let name = |base: i64| format!("{base:020}.log");
    let mode = nix::sys::stat::Mode::S_IRWXU;

    // A link to a file inside the log directory is followed.
    let root = dir.path();
    Root::of(&log(&["a"])).partition("__transaction_state-1", &log(&["b"])).on_disk(root);
    let partition = root.join(PARTITION);
    fs::write(root.join("elsewhere"), batch(1, "inside")).expect("written");
    symlink(root.join("elsewhere"), partition.join(name(1))).expect("a link");

    // Files that hold no records are reported and skipped.
    symlink(outside.path(), partition.join("00000000000000000001.index")).expect("a link");
    symlink(outside.path(), root.join("lost+found")).expect("a link");
    fs::write(outside.path().join("points"), "0\n1\n__transaction_state 0 99\n").expect("written");
    symlink(outside.path().join("points"), root.join("log-start-offset-checkpoint")).expect("a link");

    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let loaded = replay(&[root]).io(io).run().expect("a load");
        assert_eq!(ids(&loaded), ["a", "b", "inside"]);
        let notices = &loaded.partitions[0].notices;
        assert!(matches!(&notices[..], [notice] if notice.kind == NoticeKind::Link), "{notices:?}");
        assert_eq!(loaded.notices.iter().filter(|notice| notice.kind == NoticeKind::Link).count(), 2);
    }

    // Anything else in the place of a segment refuses that partition only.
    fs::write(outside.path().join("file"), batch(2, "outside")).expect("written");
    nix::unistd::mkfifo(&outside.path().join("pipe"), mode).expect("a pipe");
    let bad = partition.join(name(2));
    let make: [(&str, &dyn Fn()); 6] = [
        ("a link out of the root", &|| symlink(outside.path().join("file"), &bad).expect("a link")),
        ("a link to nothing", &|| symlink(root.join("nowhere"), &bad).expect("a link")),
        ("a link to a directory", &|| symlink(&partition, &bad).expect("a link")),
        ("a link to a pipe", &|| symlink(outside.path().join("pipe"), &bad).expect("a link")),
        ("a pipe", &|| nix::unistd::mkfifo(&bad, mode).expect("a pipe")),
        ("a directory", &|| fs::create_dir(&bad).unwrap()),
    ];
    for (what, make) in make {
        make();
        let loaded = replay(&[root]).run().expect("a load");
        assert_eq!(ids(&loaded), ["b"], "{what}");
        let error = loaded.partitions[0].error().expect("refused");
        assert!(matches!(error, Error::NotRead { .. } | Error::Io { .. }), "{what}: {error}");
        fs::remove_file(&bad).or_else(|_| fs::remove_dir(&bad)).expect("removed");
    }

    // A symlinked partition is followed.
    Root::default().partition("__transaction_state-9", &log(&["z"])).on_disk(outside.path());
    symlink(outside.path().join("__transaction_state-9"), root.join("__transaction_state-9"))
        .expect("a link");
    let loaded = replay(&[root]).run().expect("a load");
    assert_eq!(ids(&loaded), ["a", "b", "inside", "z"]);
    assert!(loaded.is_complete());
    fs::remove_file(root.join("__transaction_state-9")).expect("removed");

    // Pipes at the top level do not block either.
    for name in [".lock", ".kafka_cleanshutdown"] {
        nix::unistd::mkfifo(&root.join(name), mode).expect("a pipe");
    }
    assert_eq!(ids(&replay(&[root]).run().expect("a load")), ["a", "b", "inside"]);

    // The directory itself may be given by a link.
    let link = outside.path().join("link");
    symlink(root, &link).expect("a link");
    assert_eq!(ids(&replay(&[&link]).run().expect("a load")), ["a", "b", "inside"]);
}

#[test]
fn a_checkpoint_that_is_a_symlink_loop_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    Root::of(&log(&["a"])).on_disk(dir.path());
    let path = dir.path().join("recovery-point-offset-checkpoint");
    symlink(&path, &path).expect("a link");
    let opened = Replay::open(Arc::new(FileSystem), [dir.path()]);
    assert!(matches!(opened, Err(Error::Io { .. })), "{opened:?}");
}

#[test]
fn short_reads_give_the_same_map() {
    let root = Root::of(&log(&["a", "b", "c", "d"]));
    for most in [1, 7, 60, 61, 200] {
        for buffer_bytes in [61, 1000] {
            let storage = root.in_memory();
            storage.inject(format!("{ROOT}/{PARTITION}/{:020}.log", 0), Fault::ShortReads(most));
            let replay =
                redrive_tests::harness::replay::open(storage).io(IoChoice::Pread).chunk_bytes(buffer_bytes);
            let loaded = replay.run().expect("a load");
            assert_eq!(ids(&loaded), ["a", "b", "c", "d"], "{most} bytes at a time");
        }
    }
}

#[test]
fn a_read_error_or_truncation_at_any_byte_refuses_the_load() {
    let log = log(&["a", "b", "c"]);
    let len = log[0].bytes.len() as u64;
    let root = Root::of(&log);
    let path = format!("{ROOT}/{PARTITION}/{:020}.log", 0);

    for at in 0..len {
        for (fault, io) in [
            (Fault::ReadAt(at), IoChoice::Pread),
            (Fault::ShrinksWhenOpened(at), IoChoice::Pread),
            (Fault::ShrinksWhenOpened(at), IoChoice::Mmap),
            (Fault::ShrinksWhenRead(at), IoChoice::Pread),
            (Fault::ShrinksWhenRead(at), IoChoice::Mmap),
        ] {
            for lenient in [false, true] {
                let storage = root.in_memory();
                storage.inject(path.clone(), fault);
                let replay =
                    redrive_tests::harness::replay::open(storage).io(io).chunk_bytes(100).lenient(lenient);
                let outcome = run_one(&replay);

                match (fault, outcome.error()) {
                    (Fault::ReadAt(_), Some(Error::Io { path: named, source, .. })) => {
                        assert!(named.ends_with(format!("{:020}.log", 0)));
                        assert_eq!(source.raw_os_error(), Some(libc::EIO));
                    }
                    (_, Some(Error::Corrupt(corruption))) => match corruption.reason {
                        Reason::Shrunk { expected, found } => assert_eq!((expected, found), (len, at)),
                        ref other => panic!("{fault:?}: {other}"),
                    },
                    (_, other) => panic!("{fault:?}, {io:?}, lenient {lenient}: {other:?}"),
                }
            }
        }
    }
}
