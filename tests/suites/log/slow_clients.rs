//! Fetches that wait unread in a loopback socket while their log changes.
//!
//! The logs are in the temporary directory. If its file system offers no `file_range`, the bytes are copied to the
//! socket. The ignored tests therefore require one.

use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::net::{TcpListener, TcpStream};
use std::num::NonZero;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

use redrive::io::{FileCache, FileSystem, Region, Storage};
use redrive::log::{CleanupPolicy, Log, LogConfig, ReadUpTo};
use redrive::types::Offset;
use redrive_tests::harness::log::{Fixture, NOW, lead, log_name, memory};
use redrive_tests::logs::{BatchSpec, RecordSpec};
use redrive_tests::seccomp::as_system_service;
use tempfile::TempDir;

use crate::support::{AT_LEAST_ONE, compact};

/// The batches of a new log. Together they fit in a socket's buffer, and their boundaries are inside pages.
const BATCHES: i64 = 20;
const VALUE_BYTES: usize = 1500;
const HIGH_WATERMARK: i64 = 10;

/// A log on disk, which a test can close and open again.
struct Partition {
    log: Log,
    config: LogConfig,
    dir: Fixture,
    _temporary: TempDir,
}

impl Partition {
    fn new(preallocate: bool) -> Self {
        let temporary = TempDir::new().expect("a directory");
        let dir = Fixture::on(Arc::new(FileSystem), temporary.path().join("t-0"));
        let config = LogConfig {
            preallocate,
            segment_bytes: 1 << 20,
            cleanup_policy: CleanupPolicy::COMPACT,
            file_delete_delay_ms: 0,
            ..LogConfig::default()
        };
        let partition = Self { log: dir.open(&config), config, dir, _temporary: temporary };
        partition.append(BATCHES, b'a');
        partition.log.update_high_watermark(Offset(HIGH_WATERMARK)).expect("an offset");
        partition
    }

    /// Appends batches of one record, all with the same key.
    fn append(&self, batches: i64, value_byte: u8) {
        let records = vec![RecordSpec::new(0, b"key".to_vec(), Some(vec![value_byte; VALUE_BYTES]))];
        let batch = BatchSpec { base_timestamp: NOW, records, ..BatchSpec::default() };
        for _ in 0..batches {
            lead(&self.log, &batch);
        }
    }

    fn read(&self, up_to: ReadUpTo) -> Region {
        self.log.read(Offset(0), 1 << 20, up_to, AT_LEAST_ONE).expect("a read").bytes
    }

    /// Truncates, and writes other records in place of the removed ones.
    fn diverge_at(self, offset: i64) -> Self {
        assert!(self.log.truncate_to(Offset(offset), NOW).expect("a truncation"));
        self.append(BATCHES - offset, b'b');
        self
    }

    /// Leaves nothing in memory that knows of the earlier fetches, as in a new process.
    fn reopen(self) -> Self {
        self.log.close().expect("closed");
        drop(self.log);
        Self { log: self.dir.open(&self.config), ..self }
    }

    fn crash(self) -> Self {
        drop(self.log);
        Self { log: self.dir.open_unclean(&self.config).0, ..self }
    }

    fn roll(self) -> Self {
        self.log.roll(NOW).expect("a roll");
        self.log.update_high_watermark(self.log.log_end_offset()).expect("an offset");
        self
    }

    fn compact(self) -> Self {
        compact(&self.log).expect("a pass");
        self.remove_deleted()
    }

    fn delete(self) -> Self {
        self.log.increment_log_start_offset(Offset(BATCHES)).expect("an offset");
        self.log.delete_segments_below_start(NOW).expect("deleted");
        self.remove_deleted()
    }

    fn restart(self) -> Self {
        self.log.truncate_fully_and_start_at(Offset(0), None, NOW).expect("a truncation");
        self.append(BATCHES, b'b');
        self.remove_deleted()
    }

    fn remove_deleted(self) -> Self {
        assert_eq!(self.log.remove_deleted(NOW).expect("removed"), 1);
        self
    }

    /// Tells a truncation in place from a copy.
    fn inode(&self) -> u64 {
        fs::metadata(self.dir.path(log_name(0))).expect("a segment").ino()
    }
}

/// A client whose response is in its socket.
struct SlowClient {
    socket: TcpStream,
    expected: Vec<u8>,
}

impl SlowClient {
    /// Sends the bytes, and drops them and the broker's socket.
    fn new(bytes: Region) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let socket = TcpStream::connect(listener.local_addr().expect("an address")).expect("a connection");
        let (broker, _) = listener.accept().expect("a connection");
        let mut sent = 0;
        while sent < bytes.len() {
            sent += bytes.send_to(&broker, sent).expect("sent");
        }
        Self { socket, expected: bytes.to_vec() }
    }

    fn receives_its_fetch(mut self) -> bool {
        let mut received = Vec::new();
        self.socket.read_to_end(&mut received).expect("received");
        received == self.expected
    }
}

#[test]
fn a_slow_client_receives_the_bytes_that_it_fetched() {
    type Change = fn(Partition) -> Partition;
    let changes: [(&str, Change); 12] = [
        ("the log grows", |it| {
            it.append(BATCHES, b'b');
            it
        }),
        ("a roll trims the segment", Partition::roll),
        ("the segment is compacted", |it| it.roll().compact()),
        ("the segment is deleted", |it| it.roll().delete()),
        ("the log is emptied", Partition::restart),
        ("the unreplicated end is truncated", |it| it.diverge_at(15)),
        ("an unclean election truncates below the high watermark", |it| it.diverge_at(5)),
        ("the segment is truncated to nothing", |it| it.diverge_at(0)),
        ("the log is truncated twice", |it| it.diverge_at(19).diverge_at(7)),
        ("a sealed segment is truncated", |it| it.roll().diverge_at(15)),
        ("the log is truncated after a clean restart", |it| it.reopen().diverge_at(15)),
        ("the log is truncated after a crash", |it| it.crash().diverge_at(15)),
    ];

    let mut wrong = Vec::new();
    for (name, change) in changes {
        for preallocate in [false, true] {
            let partition = Partition::new(preallocate);
            let fetched = partition.read(ReadUpTo::LogEnd);
            assert!(fetched.len() > BATCHES as usize * VALUE_BYTES);
            let client = SlowClient::new(fetched);

            let _changed = change(partition);

            if !client.receives_its_fetch() {
                wrong.push((name, preallocate));
            }
        }
    }
    assert_eq!(wrong, []);
}

#[test]
fn bytes_without_a_file_are_copied_to_the_socket() {
    let (dir, _) = memory();
    let file = dir.storage.create_file("/log/file".as_ref()).expect("a file");
    file.write_at(0, b"in memory").expect("written");

    for bytes in [file.region(3..9).expect("a region"), Region::from(b"memory".to_vec())] {
        assert!(bytes.file_range().is_none());
        let client = SlowClient::new(bytes);
        assert_eq!(client.expected, b"memory");
        assert!(client.receives_its_fetch());
    }
}

#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn a_truncation_copies_the_segment_only_for_bytes_that_are_in_a_socket() {
    let cases = [
        ("nothing was sent", None, true),
        ("only replicated records were sent", Some(ReadUpTo::HighWatermark), true),
        ("the truncated records were sent", Some(ReadUpTo::LogEnd), false),
    ];
    for (name, up_to, is_in_place) in cases {
        let partition = Partition::new(false);
        let inode = partition.inode();
        let _client = up_to.map(|up_to| SlowClient::new(partition.read(up_to)));

        assert_eq!(partition.diverge_at(15).inode() == inode, is_in_place, "{name}");
    }
}

#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn a_segment_that_no_socket_holds_is_truncated_in_place() {
    type Step = fn(Partition) -> Partition;
    let steps: [(&str, Step); 3] =
        [("still open", |it| it), ("reopened", Partition::reopen), ("crashed", Partition::crash)];
    for (name, step) in steps {
        let partition = Partition::new(false);
        let inode = partition.inode();
        // A reader's socket would release the pages at some later time, which the kernel chooses.
        assert!(partition.read(ReadUpTo::LogEnd).file_range().is_some());

        assert_eq!(step(partition).diverge_at(15).inode(), inode, "{name}");
    }
}

/// The filter forbids `mincore`, so the engine asks the kernel in another way.
#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn sockets_are_detected_under_the_filter_of_a_service() {
    as_system_service(|| {
        a_slow_client_receives_the_bytes_that_it_fetched();
        a_segment_that_no_socket_holds_is_truncated_in_place();
    });
}

#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn a_socket_protects_its_bytes_in_folios_of_any_size() {
    const MIB: u64 = 1 << 20;
    let temporary = TempDir::new().expect("a directory");
    let path = temporary.path().join("file");
    // One large write gets the largest folios that the file system has.
    let content: Vec<u8> = (0..6 * MIB).map(|at| (at % 251) as u8 + 1).collect();
    let file = FileSystem.create_file(&path).expect("a file");
    file.write_at(0, &content).expect("written");
    file.sync_data().expect("synced");

    let high = SlowClient::new(file.region(5 * MIB - 9000..5 * MIB + 9000).expect("a region"));
    assert!(!file.try_truncate(5 * MIB + 100).expect("an answer"));
    assert!(!file.try_truncate(5 * MIB).expect("an answer"));
    assert_eq!(file.write_at(5 * MIB, b"x").expect_err("sent").kind(), ErrorKind::InvalidInput);

    // These truncations remove the client's folios whole, and split none that a socket has.
    let low = SlowClient::new(file.region(2 * MIB - 9000..2 * MIB - 10).expect("a region"));
    assert!(file.try_truncate(3 * MIB + 100).expect("an answer"));
    assert!(file.try_truncate(2 * MIB).expect("an answer"));
    assert!(!file.try_truncate(2 * MIB - 100).expect("an answer"));
    assert!(file.try_truncate(0).expect("an answer"));
    file.write_at(0, &vec![0; content.len()]).expect("written");

    assert!(high.receives_its_fetch());
    assert!(low.receives_its_fetch());
}

#[test]
#[ignore = "needs ext4, XFS or Btrfs; run by .ci/run external"]
fn a_region_has_its_file_and_range_while_a_writer_has_the_file_open() {
    let temporary = TempDir::new().expect("a directory");
    let path = temporary.path().join("file");
    let one_descriptor = FileCache::new(Arc::new(FileSystem), NonZero::<usize>::MIN);
    let file = one_descriptor.create_file(&path).expect("a file");
    file.write_at(0, b"0123456789").expect("written");

    let region = file.region(2..9).expect("a region").slice(1..).slice(..4);
    let found = region.file_range().expect("a file");
    assert_eq!(found.range(), 3..7);
    let mut bytes = [0; 4];
    let duplicate = File::from(found.as_fd().try_clone_to_owned().expect("a descriptor"));
    duplicate.read_exact_at(&mut bytes, 3).expect("read");
    assert_eq!(&bytes, b"3456");
    drop(found);

    assert!(region.slice(2..2).file_range().is_none(), "empty");
    assert!(
        FileSystem.open(&path).expect("a file").map().expect("a region").file_range().is_none(),
        "read-only"
    );

    // A region holds no descriptor, so the cache can close its file.
    let _other = one_descriptor.create_file(&temporary.path().join("other")).expect("a file");
    assert!(region.file_range().is_none());
    assert!(SlowClient::new(region).receives_its_fetch());
}
