//! Compares three *sides* on the same work: redrive, Kafka's own classes in a warm JVM, and a [floor](crate::floors).
//!
//! A scenario gives [`Sides::compare`] a function that runs one side for one round. Round 0 starts from nothing, and
//! is checked but not recorded. The case of redrive has the plain name, and the others add ", Kafka" and ", floor".

mod shape;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::time::ClockId;
use redrive_kafka::{Jvm, Kafka};
use tempfile::TempDir;

pub(super) use self::shape::{Shape, digest, digest_of_fetch, key_and_value};
use super::driver::Driver;
use super::nodes::finish_writeback;
use crate::suite::{Bench, Outcome, Unit, alternating};
use crate::{data, logs};

const DRIVER_SOURCES: [&str; 2] = ["../kafka/LogDriver.java", "../kafka/FetchConsumer.java"];
const DRIVER_CLASS: &str = "org.apache.kafka.clients.consumer.internals.LogDriver";
/// The heap of Kafka's start script.
const HEAP_MIB: u64 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Redrive,
    Kafka,
    Floor,
}

impl Side {
    /// The name of the side's directory, and the end of the names of Kafka's and the floor's cases.
    fn name(self) -> &'static str {
        match self {
            Self::Redrive => "redrive",
            Self::Kafka => "Kafka",
            Self::Floor => "floor",
        }
    }
}

/// Starts Kafka's side, which works in `dir`.
pub(super) fn start_log_driver(kafka: Kafka, dir: &Path) -> Outcome<Driver> {
    let classes = dir.join("classes");
    kafka.compile_strictly(&DRIVER_SOURCES, &classes)?;

    // The heap is touched at the start, so that no sample pays for its page faults.
    let mut java = kafka.with_jvm(Jvm::Production { heap_mib: HEAP_MIB }).java(&[&classes]);
    java.args([&format!("-Xms{HEAP_MIB}m"), "-XX:+AlwaysPreTouch", DRIVER_CLASS]);
    Driver::start(java.current_dir(dir), dir)
}

/// One side's result of one round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) cpu_seconds: f64,
    /// A digest of what was read or written. All sides that have one must have the same.
    pub(super) answer: Option<i64>,
}

impl Sample {
    /// Times `work`, which returns its answer, on this thread.
    pub(super) fn of(work: impl FnOnce() -> Outcome<i64>) -> Outcome<Self> {
        Self::on_clock(ClockId::CLOCK_THREAD_CPUTIME_ID, work)
    }

    /// Like [`Self::of`], with the CPU time of another thread or process.
    pub(super) fn on_clock(clock: ClockId, work: impl FnOnce() -> Outcome<i64>) -> Outcome<Self> {
        let cpu_before = Duration::from(clock.now()?);
        let answer = work()?;
        let cpu_time = Duration::from(clock.now()?) - cpu_before;
        Ok(Self { cpu_seconds: cpu_time.as_secs_f64(), answer: Some(answer) })
    }

    /// Divides the time by the amount of work.
    pub(super) fn per(self, units: f64) -> Self {
        Self { cpu_seconds: self.cpu_seconds / units, ..self }
    }
}

/// The name and the settings of a comparison.
#[derive(Clone, Copy)]
pub(super) struct Comparison {
    pub(super) name: &'static str,
    /// The baseline of the target, and the required and the desired multiple of its time.
    target: Option<(Side, f64, f64)>,
    /// The time budget of the rounds.
    seconds: u64,
    times_kafka: bool,
}

impl Comparison {
    pub(super) const fn named(name: &'static str) -> Self {
        Self { name, target: None, seconds: 2, times_kafka: true }
    }

    pub(super) const fn target(self, baseline: Side, required: f64, goal: f64) -> Self {
        Self { target: Some((baseline, required, goal)), ..self }
    }

    /// Gives the rounds another time budget, for sides that differ by less than their noise.
    pub(super) const fn for_seconds(self, seconds: u64) -> Self {
        Self { seconds, ..self }
    }

    /// Kafka runs only round 0, for its answer.
    pub(super) const fn without_kafkas_time(self) -> Self {
        Self { times_kafka: false, ..self }
    }

    fn case(&self, side: Side) -> String {
        match side {
            Side::Redrive => self.name.to_owned(),
            _ => format!("{}, {}", self.name, side.name()),
        }
    }
}

/// The three sides of a scenario's comparisons.
pub(super) struct Sides {
    kafka: Option<Kafka>,
    /// `LogDriver.java`, from its first request on. Its working directory is `dir`.
    driver: Option<Driver>,
    has_warmed_up: bool,
    dir: TempDir,
}

impl Sides {
    pub(super) fn new(b: &mut Bench) -> Outcome<Self> {
        Ok(Self { kafka: b.kafka(), driver: None, has_warmed_up: false, dir: b.temp_dir()? })
    }

    /// Returns the path of an input, which a request to Kafka names by `name` alone.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the directory for a side's logs.
    pub(super) fn dir(&self, side: Side) -> PathBuf {
        self.path(side.name())
    }

    /// Empties a side's directory and returns it. Kafka first closes its logs.
    pub(super) fn clear(&mut self, side: Side) -> Outcome<PathBuf> {
        if side == Side::Kafka {
            self.ask("close")?;
        }
        let dir = self.dir(side);
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir(&dir)?;
        Ok(dir)
    }

    /// Sends Kafka one of the requests that `LogDriver.java` lists.
    pub(super) fn ask(&mut self, request: &str) -> Outcome<Sample> {
        let driver = match self.driver.take() {
            Some(running) => running,
            None => start_log_driver(self.kafka.clone().ok_or("Kafka is skipped")?, self.dir.path())?,
        };
        let [cpu_nanos, _wall_nanos, answer] = self.driver.insert(driver).ask(request)?;
        Ok(Sample { cpu_seconds: cpu_nanos as f64 / 1e9, answer: Some(answer) })
    }

    /// Runs the sides in alternating rounds, checks their answers, and records their times.
    pub(super) fn compare(
        &mut self,
        b: &mut Bench,
        comparison: &Comparison,
        mut run: impl FnMut(&mut Self, Side, u32) -> Outcome<Sample>,
    ) -> Outcome {
        assert!(b.valid_sample(comparison.name, 0).is_none(), "two cases are named {:?}", comparison.name);
        finish_writeback(b)?;
        let mut sides = vec![Side::Redrive, Side::Kafka, Side::Floor];
        sides.retain(|side| *side != Side::Kafka || self.kafka.is_some());
        if sides.contains(&Side::Kafka) && comparison.times_kafka {
            self.warm_up(b, &mut run)?;
        }

        let mut checked_round = |b: &Bench, sides: &[Side], round| -> Outcome<Vec<(Side, Sample)>> {
            let mut samples = Vec::new();
            for &side in alternating(round, sides) {
                samples.push((side, run(self, side, round)?));
            }
            samples.sort_by_key(|(side, _)| *side as u8);
            check_answers(b, comparison.name, &samples)?;
            Ok(samples)
        };
        checked_round(b, &sides, 0)?;

        sides.retain(|side| *side != Side::Kafka || comparison.times_kafka);
        for round in b.rounds_within(comparison.seconds) {
            for (side, sample) in checked_round(b, &sides, round + 1)? {
                b.record(comparison.case(side), Unit::Seconds, sample.cpu_seconds);
            }
        }

        for baseline in [Side::Kafka, Side::Floor] {
            let ratio = b.cost(comparison.name, comparison.case(baseline));
            if let Some((_, required, goal)) = comparison.target.filter(|(side, ..)| *side == baseline) {
                ratio.required(required).goal(goal);
            }
        }
        Ok(())
    }

    /// Runs Kafka alone, so that its code is compiled before the rounds. A new JVM has the most to compile.
    fn warm_up(
        &mut self,
        b: &Bench,
        run: &mut impl FnMut(&mut Self, Side, u32) -> Outcome<Sample>,
    ) -> Outcome {
        let seconds = if self.has_warmed_up { 2 } else { 6 };
        let time = Duration::from_secs(b.size(0, seconds, 2 * seconds));
        self.has_warmed_up = true;

        run(self, Side::Kafka, 0)?;
        let started = Instant::now();
        for round in (1..).take_while(|_| started.elapsed() < time) {
            run(self, Side::Kafka, round)?;
        }
        Ok(())
    }
}

/// Fails if a side's answer differs from that of the first sample, which is redrive's.
fn check_answers(b: &Bench, name: &str, samples: &[(Side, Sample)]) -> Outcome {
    let own = samples[0].1.answer;
    for (side, sample) in samples.iter().filter(|(_, sample)| sample.answer.is_some()) {
        b.same_answer(format!("\"{name}\", between redrive and {}", side.name()), own, sample.answer)?;
    }
    Ok(())
}

/// Returns a checksum of the segments and the transaction indexes below `dir`.
pub(super) fn digest_of_files(dir: &Path) -> Outcome<i64> {
    let mut crc = 0;
    for path in [logs::files(dir, "log")?, logs::files(dir, "txnindex")?].concat() {
        crc = crc32c::crc32c_append(crc, &fs::read(path)?);
    }
    Ok(crc.into())
}

/// Copies a log directory for a side that does not append to it. Segments with data are hard links, so that all sides
/// read the same pages of the page cache.
pub(super) fn link_copy(from: &Path, to: &Path) -> Outcome {
    let mut segments = logs::files(from, "log")?;
    segments.retain(|path| path.metadata().is_ok_and(|file| file.len() > 0));
    let mut others = data::files_below(from)?;
    others.retain(|path| !segments.contains(path));

    data::copy(&others, from, to)?;
    for segment in &segments {
        fs::hard_link(segment, to.join(segment.strip_prefix(from)?))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::num::NonZero;

    use super::*;
    use crate::suite::Size;

    /// Compares redrive with a floor that has a wrong answer in one round. Each side's CPU time is the round's number.
    fn compare(wrong_round: u32) -> Outcome<Vec<f64>> {
        let dir = data::scratch_dir();
        let mut b = Bench::standalone(dir.path(), NonZero::new(2).expect("not zero"));
        b.options.size = Size::Smoke;
        Sides::new(&mut b)?.compare(&mut b, &Comparison::named("x"), |_, side, round| {
            let answer = i64::from(side == Side::Floor && round == wrong_round);
            Ok(Sample { cpu_seconds: round.into(), answer: Some(answer) })
        })?;
        Ok(b.finish().case("x, floor").expect("a case").samples.clone())
    }

    #[test]
    fn every_round_is_checked_and_all_but_the_first_are_recorded() {
        assert_eq!(compare(3).expect("equal answers"), [1.0, 2.0]);
        for round in 0..3 {
            let error = compare(round).expect_err("a wrong answer").to_string();
            assert_eq!(error, "the answers differ in \"x\", between redrive and floor: Some(0) and Some(1)");
        }
    }
}
