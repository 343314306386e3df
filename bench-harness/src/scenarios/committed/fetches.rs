//! Compares the [sides](crate::scenarios::sides) on fetches from a log of about 100 MB in the page cache.

use std::io::Read as _;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::{fs, io, thread};

use redrive::log::{FetchLimits, Log};
use redrive::producer_state::Isolation::{ReadCommitted, ReadUncommitted};
use redrive::types::Offset;

use self::Pass::{First, Second};
use self::Work::{List, Locate, Read, Seek, Send};
use crate::floors::{PlainReader, PlainSegment};
use crate::logs;
use crate::logs::OpenLog;
use crate::scenarios::sides::Side::{self, Floor, Kafka, Redrive};
use crate::scenarios::sides::{Comparison, Sample, Shape, Sides, digest, digest_of_fetch, link_copy};
use crate::scenarios::table_logs::scramble;
use crate::suite::{Bench, Outcome};

/// The default limit of a fetch.
const FETCH_BYTES: usize = 1 << 20;
const ONE_BATCH: FetchLimits = FetchLimits { bytes_max: 1, at_least_one: true };

#[derive(Clone, Copy, PartialEq)]
enum Work {
    /// Reads the record at each of many random offsets.
    Seek,
    /// Lists the aborted transactions at each of some random offsets.
    List,
    /// Fetches 1 MiB at a time across the log, and leaves the bytes unread.
    Locate,
    /// Like `Locate`, and sends the bytes to a loopback socket. Only the sender's time counts.
    Send,
    /// Reads every committed record, in fetches of 1 MiB.
    Read,
}

/// The pass that is timed, on a log that was just opened. The first pays the page faults of the mapping.
#[derive(Clone, Copy, PartialEq)]
enum Pass {
    First,
    Second,
}

const fn named(name: &'static str) -> Comparison {
    Comparison::named(name)
}

const SMALL: Shape = Shape::SMALL_BATCHES;

type Cases = &'static [(Work, Pass, Comparison)];

/// Each log with its cases. Kafka reads the transaction index from its start for every fetch. With many aborts, its time
/// would depend mostly on the size of the segment, so it is left out.
const LOGS: [(Shape, Cases); 5] = [
    (
        SMALL.in_transactions(0),
        &[
            (Seek, Second, named("fetch at a random offset")),
            (Locate, Second, named("fetch, 200 B")),
            (Locate, First, named("first fetch, 200 B")),
            (Send, Second, named("send, 200 B")),
            (Send, First, named("first send, 200 B")),
            (Read, First, named("first committed read, 200 B, no aborts")),
        ],
    ),
    (
        Shape::LARGE_BATCHES.in_transactions(10),
        &[
            (Locate, Second, named("fetch, 16 kB")),
            (Locate, First, named("first fetch, 16 kB")),
            // Kafka's samples vary by a factor of two, so a difference of 5% needs about 200 rounds.
            (Send, Second, named("send, 16 kB").target(Floor, 1.15, 1.0).for_seconds(25)),
            (Send, First, named("first send, 16 kB")),
            // This log has only about 60 aborts, so rereading them adds little to Kafka's time.
            (Read, First, named("first committed read, 16 kB").target(Floor, 1.5, 1.1)),
        ],
    ),
    (
        SMALL.in_transactions(10),
        &[
            (Read, Second, named("fetch, read_committed").without_kafkas_time()),
            (Read, First, named("first committed read, 200 B").target(Floor, 1.7, 1.1).without_kafkas_time()),
        ],
    ),
    (
        Shape { producers: 100_000, transaction_batches: Some(3), ..SMALL.in_transactions(10) },
        &[(
            Read,
            First,
            named("first committed read, 100,000 producers").target(Floor, 3.0, 1.5).without_kafkas_time(),
        )],
    ),
    (
        Shape {
            batches: 1_000_000,
            transaction_batches: Some(1),
            has_long_transaction: true,
            ..SMALL.in_transactions(100)
        },
        &[(
            List,
            Second,
            named("aborts within a long transaction").target(Floor, 3.0, 1.0).without_kafkas_time(),
        )],
    ),
];

pub(super) fn measure(b: &mut Bench) -> Outcome {
    let mut sides = Sides::new(b)?;
    for (shape, cases) in LOGS {
        let input = FetchedLog::write(b, shape)?;
        for &(work, pass, comparison) in cases {
            let offsets = input.offsets(b, work);
            let units = if work == Read { input.committed_records } else { offsets.len() };
            sides.compare(b, &comparison, |sides, side, round| {
                // Kafka takes seconds for each list, so the round that it answers has only one.
                let offsets = if work == List && round == 0 { &offsets[..1] } else { &offsets[..] };
                let mut opened = input.open(sides, side, round, offsets)?;
                if pass == Second && round > 0 {
                    opened.run(work, offsets, round)?;
                }
                Ok(opened.run(work, offsets, round)?.per(units as f64))
            })?;
        }
    }
    Ok(())
}

/// The log that all sides read.
struct FetchedLog {
    dir: tempfile::TempDir,
    segment: PathBuf,
    producers: usize,
    bytes: u64,
    end_offset: u64,
    committed_records: usize,
}

impl FetchedLog {
    fn write(b: &mut Bench, shape: Shape) -> Outcome<Self> {
        let dir = b.temp_dir()?;
        let segment = shape.write(b, dir.path())?;
        let log = logs::open_log(dir.path(), Shape::LOG);
        let end_offset = log.log_end_offset().0 as u64;
        let bytes = log.size();
        log.update_high_watermark(log.log_end_offset())?;
        if log.fetch(Offset(0), &ONE_BATCH, ReadUncommitted)?.bytes.file_range().is_none() {
            b.note("On the file system of --data, redrive sends with `write` instead of `sendfile`.");
        }
        log.close()?;

        let producers = shape.producers as usize;
        let mut committed_records = 0;
        let count = |_, _: &[u8], _: &[u8]| committed_records += 1;
        PlainSegment::open(&segment)?.read_committed(&mut PlainReader::new()?, producers, count)?;
        Ok(Self { dir, segment, producers, bytes, end_offset, committed_records })
    }

    /// Returns the offsets of the fetches. A read finds its own.
    fn offsets(&self, b: &Bench, work: Work) -> Vec<i64> {
        let random = |count| (0..count).map(|number| (scramble(number) % self.end_offset) as i64).collect();
        match work {
            Seek => random(b.size(100, 20_000, 20_000)),
            List => random(100),
            Locate | Send => {
                let count = (self.bytes / FETCH_BYTES as u64).max(2);
                (0..count).map(|number| (number * self.end_offset / count) as i64).collect()
            }
            Read => Vec::new(),
        }
    }

    /// Opens the log for one round. Kafka keeps its copy open between rounds, because it maps no segment.
    fn open<'s>(
        &self,
        sides: &'s mut Sides,
        side: Side,
        round: u32,
        offsets: &[i64],
    ) -> Outcome<OpenSide<'s>> {
        Ok(match side {
            Redrive => {
                let log = logs::open_log(self.dir.path(), Shape::LOG);
                log.update_high_watermark(log.log_end_offset())?;
                OpenSide::Redrive(Box::new(log))
            }
            Kafka => {
                if round == 0 {
                    link_copy(self.dir.path(), &sides.clear(Kafka)?)?;
                    fs::write(
                        sides.path("offsets"),
                        Vec::from_iter(offsets.iter().flat_map(|at| at.to_be_bytes())),
                    )?;
                }
                OpenSide::Kafka(sides)
            }
            Floor => {
                OpenSide::Floor { segment: PlainSegment::open(&self.segment)?, producers: self.producers }
            }
        })
    }
}

/// A side that has opened the log.
enum OpenSide<'s> {
    Redrive(Box<OpenLog>),
    Kafka(&'s mut Sides),
    Floor { segment: PlainSegment, producers: usize },
}

impl OpenSide<'_> {
    fn run(&mut self, work: Work, offsets: &[i64], round: u32) -> Outcome<Sample> {
        let mut fetch = |port: Option<u16>| match self {
            Self::Redrive(log) => {
                let socket = port.map(connect).transpose()?;
                Sample::of(|| with_redrive(log, work, offsets, socket.as_ref()))
            }
            Self::Floor { segment, producers } => {
                let socket = port.map(connect).transpose()?;
                let mut reader = PlainReader::new()?;
                Sample::of(|| with_floor(segment, &mut reader, *producers, work, offsets, socket.as_ref()))
            }
            Self::Kafka(sides) => sides.ask(&match work {
                Seek => "seek offsets".to_owned(),
                List => "list offsets".to_owned(),
                Locate | Send => format!("fetch offsets {}", port.unwrap_or(0)),
                Read => "read".to_owned(),
            }),
        };
        if work == Send { with_receiver(round, |port| fetch(Some(port))) } else { fetch(None) }
    }
}

fn with_redrive(log: &Log, work: Work, offsets: &[i64], socket: Option<&TcpStream>) -> Outcome<i64> {
    let mut answer = 0;
    let offsets = offsets.iter().copied().map(Offset);
    match work {
        Seek => {
            for offset in offsets {
                answer += digest_of_fetch(&log.fetch(offset, &ONE_BATCH, ReadUncommitted)?, 1)?.0;
            }
        }
        List => {
            for offset in offsets {
                let aborts = log.fetch(offset, &ONE_BATCH, ReadCommitted)?.aborted_transactions;
                // The list may also have transactions that begin later.
                let spanning = aborts.iter().filter(|abort| abort.first_offset <= offset);
                answer += spanning.map(|abort| abort.producer_id.0 + abort.first_offset.0).sum::<i64>();
            }
        }
        Locate | Send => {
            for offset in offsets {
                let fetch = log.fetch(offset, &FetchLimits::default(), ReadUncommitted)?;
                let mut sent = 0;
                while let Some(socket) = socket.filter(|_| sent < fetch.bytes.len()) {
                    sent += fetch.bytes.send_to(socket, sent)?;
                }
                let (_, position) = fetch.position.ok_or("an empty fetch")?;
                answer += position as i64 + fetch.bytes.len() as i64;
            }
        }
        Read => {
            let mut next = Offset(0);
            while next < log.last_stable_offset() {
                let fetch = log.fetch(next, &FetchLimits::default(), ReadCommitted)?;
                let (records, after) = digest_of_fetch(&fetch, usize::MAX)?;
                answer += records;
                next = after;
            }
        }
    }
    Ok(answer)
}

fn with_floor(
    segment: &PlainSegment,
    reader: &mut PlainReader,
    producers: usize,
    work: Work,
    offsets: &[i64],
    socket: Option<&TcpStream>,
) -> Outcome<i64> {
    let mut answer = 0;
    let mut add = |offset, key: &[u8], value: &[u8]| answer += digest(offset, key, value);
    match work {
        // Each batch of this log has one record.
        Seek => offsets
            .iter()
            .try_for_each(|at| reader.read(&segment.bytes[segment.find(*at)?], |_| true, &mut add))?,
        List => {
            for &offset in offsets {
                segment.find(offset)?;
                answer += segment
                    .aborts_at(offset)
                    .map(|abort| abort.producer_id + abort.first_offset)
                    .sum::<i64>();
            }
        }
        Locate | Send => {
            for &offset in offsets {
                let start = segment.find(offset)?.start;
                let end = segment.bytes.len().min(start + FETCH_BYTES);
                if let Some(socket) = socket {
                    segment.send(start..end, socket)?;
                }
                answer += end as i64;
            }
        }
        Read => segment.read_committed(reader, producers, add)?,
    }
    Ok(answer)
}

pub(super) fn connect(port: u16) -> io::Result<TcpStream> {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port))
}

/// Gives `send` a loopback port, to which it must make one connection. The answer is the number of bytes that arrive.
/// Round 0 adds their CRC. In a timed round, that would slow the receiver, and so change the sender's share of the work.
pub(super) fn with_receiver(round: u32, send: impl FnOnce(u16) -> Outcome<Sample>) -> Outcome<Sample> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    let receiver = thread::spawn(move || -> io::Result<i64> {
        let (mut socket, _) = listener.accept()?;
        let mut buffer = vec![0; FETCH_BYTES];
        let mut bytes = 0;
        let mut crc = 0;
        while let count @ 1.. = socket.read(&mut buffer)? {
            bytes += count as i64;
            if round == 0 {
                crc = crc32c::crc32c_append(crc, &buffer[..count]);
            }
        }
        Ok(bytes + i64::from(crc))
    });

    let sample = send(port)?;
    let received = receiver.join().map_err(|_| "the receiver has panicked")??;
    Ok(Sample { answer: Some(received), ..sample })
}
