//! Compares the CPU time of whole brokers that serve a topic in the page cache to a real consumer, kcat. Times are per
//! GB. The floor only sends a segment of such batches with `sendfile`.

use std::fs;
use std::process::Command;

use nix::time::ClockId;
use nix::unistd::Pid;

use super::fetches::{connect, with_receiver};
use crate::floors::PlainSegment;
use crate::scenarios::server;
use crate::scenarios::sides::{Comparison, Sample, Shape, Side, Sides};
use crate::suite::{Bench, Outcome, stdout_of};

const COMPARISON: Comparison = Comparison::named("served to kcat").target(Side::Kafka, 0.55, 0.35);
const RECORD_BYTES: usize = 1000;

pub(super) fn measure(b: &mut Bench) -> Outcome {
    if stdout_of(Command::new("kcat").arg("-V")).is_err() {
        b.skip("the whole server", "install kcat");
        return Ok(());
    }
    let mut sides = Sides::new(b)?;
    let records = b.size(100, 400_000, 400_000);
    let lines = sides.path("lines");
    fs::write(&lines, ("x".repeat(RECORD_BYTES) + "\n").repeat(records))?;

    let (server, server_address) = server::start(b, &sides.dir(Side::Redrive), &[])?;
    let mut brokers = vec![(Side::Redrive, server.0.id(), server_address.to_string())];
    let kafka = b.kafka().map(|kafka| kafka.start(&sides.dir(Side::Kafka), &[])).transpose()?;
    brokers.extend(kafka.iter().map(|kafka| (Side::Kafka, kafka.pid(), kafka.address())));
    for (_, _, address) in &brokers {
        stdout_of(kcat(address).args(["-P", "-X", "batch.num.messages=16", "-l"]).arg(&lines))?;
    }
    fs::remove_file(lines)?;

    let floor_dir = b.temp_dir()?;
    let segment = PlainSegment::open(&Shape::LARGE_BATCHES.in_transactions(0).write(b, floor_dir.path())?)?;

    sides.compare(b, &COMPARISON, |_, side, round| {
        let Some((_, pid, address)) = brokers.iter().find(|(own, ..)| *own == side) else {
            let sample = with_receiver(round, |port| {
                let socket = connect(port)?;
                Sample::of(|| Ok(segment.send(0..segment.bytes.len(), &socket).map(|()| 0)?))
            })?;
            return Ok(Sample { answer: None, ..sample.per(segment.bytes.len() as f64 / 1e9) });
        };
        let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid.cast_signed()))?;
        let sample = Sample::on_clock(clock, || consume(address, records))?;
        Ok(sample.per((records * RECORD_BYTES) as f64 / 1e9))
    })
}

fn kcat(address: &str) -> Command {
    let mut kcat = Command::new("kcat");
    kcat.args(["-q", "-b", address, "-t", "served", "-p", "0"]);
    kcat
}

/// Returns a checksum of the offset and the size of each record.
fn consume(address: &str, records: usize) -> Outcome<i64> {
    let mut kcat = kcat(address);
    kcat.args(["-C", "-o", "beginning", "-f", "%o %S,", "-c", &records.to_string()]);
    // A consumer whose queue is full would pause for a second.
    kcat.args(["-X", "queued.min.messages=1000000", "-X", "queued.max.messages.kbytes=1000000"]);
    Ok(crc32c::crc32c(&stdout_of(&mut kcat)?).into())
}
