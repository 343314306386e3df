//! The methods of `Bench` that many scenarios need: generated datasets, page cache control, a timed replay, and Kafka's
//! load times.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use redrive::replay::CpuPath;
use redrive_kafka::Kafka;
use redrive_tools::generate::Scenario as Writer;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::bench::Bench;
use super::unit::{Unit, count, quantity};
use crate::data::Data;
use crate::error::{BenchError, Outcome};
use crate::job::{Job, LoadOptions, Once, Work};
use crate::page_cache::{Cache, Writes};
use crate::{broker, data, facts, page_cache};

/// The prefix of the note that names Kafka's version.
pub(crate) const KAFKA_VERSION_NOTE: &str = "Kafka is version ";

/// The fewest samples behind a figure of Kafka.
const KAFKA_SAMPLES_MIN: usize = 3;

/// A log directory that must not be modified.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Dataset {
    /// The log directory.
    pub root: PathBuf,
    /// Live ids.
    pub ids: u64,
    /// Records, tombstones included.
    pub records: u64,
    /// Bytes of the segments.
    pub bytes: u64,
}

impl Dataset {
    /// Copies the log directory to `target`, which is created if missing.
    pub fn copy_to(&self, target: impl AsRef<Path>) -> Outcome {
        data::copy(&data::files_below(&self.root)?, &self.root, target.as_ref())
    }
}

impl fmt::Display for Dataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = count(self.ids as f64);
        let records = count(self.records as f64);
        write!(
            f,
            "The log has {ids} live ids in {records} records and {}.",
            quantity(self.bytes as f64, Unit::Bytes)
        )
    }
}

/// Kafka's load times in seconds, with a warm page cache.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KafkaLoad {
    /// The first load after startup.
    pub first: f64,
    /// The load after a re-election in the same JVM.
    pub warm: f64,
}

impl Bench {
    /// Returns a dataset, which is generated once per run. Each call writes its segments again in small appends, so that
    /// they are cached as a broker leaves them. Evicting them undoes that, so measure the warm cases before the cold ones.
    pub fn dataset(&self, writer: Writer, ids: u64, partitions: u32) -> Outcome<Dataset> {
        let spec = Data { writer, ids, partitions: partitions.try_into()? };
        let in_small_appends = |segments: &[PathBuf]| page_cache::rewrite(segments, Writes::Small);
        let (root, made) = data::prepare(&spec, &self.options.datasets, in_small_appends)?;
        Ok(Dataset { root, ids: made.ids, records: made.records, bytes: made.bytes })
    }

    /// Returns a compacted log of 50 partitions with 5,000, 2 M or 10 M ids.
    pub fn standard_dataset(&self) -> Outcome<Dataset> {
        self.dataset(Writer::Distinct, self.size(5_000, 2_000_000, 10_000_000), 50)
    }

    /// Warms or evicts every file below `dir`. If that has no effect, the next sample is marked invalid.
    pub fn cache(&mut self, dir: impl AsRef<Path>, cache: Cache) -> Outcome {
        let failure = page_cache::bring_and_check(&data::files_below(dir.as_ref())?, cache)?.err();
        self.invalid = self.invalid.take().or(failure);
        Ok(())
    }

    /// Times a full replay in a fresh process and checks its counts.
    pub fn replay(&mut self, data: &Dataset, threads: NonZero<usize>, cache: Cache) -> Outcome<Once> {
        self.sample(data, LoadOptions::on(threads), CpuPath::Auto, cache)
    }

    /// Times one load in a fresh process and checks its counts. If the page cache or the I/O mode was not as asked, the
    /// next sample is marked invalid.
    pub(crate) fn sample(
        &mut self,
        data: &Dataset,
        options: LoadOptions,
        cpu: CpuPath,
        cache: Cache,
    ) -> Outcome<Once> {
        self.invalid = page_cache::bring_and_check(&data::segments(&data.root)?, cache)?.err();
        let job = Job { root: data.root.clone(), work: Work::Redrive(options), answer: false };
        let once = job.run_in(&self.options.program, cpu)?.times.remove(0);

        self.same_answer(
            format!("the bytes, ids and records of {job:?} and of its log"),
            [once.bytes, once.ids, once.records],
            [data.bytes, data.ids, data.records],
        )?;
        if options.uses_pread && once.io != "pread" {
            self.invalid = Some(format!("io was {}, not pread", once.io));
        }
        Ok(once)
    }

    /// Returns Kafka with the JVM flags of its start scripts, or reports it as skipped.
    pub fn kafka(&mut self) -> Option<Kafka> {
        let Some(version) = self.options.kafka.clone() else {
            self.skip("Kafka", "add --against broker:4.4.0");
            return None;
        };
        let kafka = match broker::fetch(&version, &self.options.cache) {
            Ok(kafka) => kafka,
            Err(reason) => {
                self.skip("Kafka", reason);
                return None;
            }
        };
        self.note(format!("{KAFKA_VERSION_NOTE}{version}."));
        Some(kafka)
    }

    /// Returns how many new brokers or clusters measure a case. Their times vary too much for a single sample.
    pub(crate) fn kafka_rounds(&self) -> usize {
        self.size(1, KAFKA_SAMPLES_MIN, KAFKA_SAMPLES_MIN)
    }

    /// Returns Kafka's loads of a dataset, or none if Kafka is skipped. They are measured once per run.
    pub(crate) fn kafka_loads(&mut self, data: &Dataset) -> Outcome<Vec<KafkaLoad>> {
        let Some(kafka) = self.kafka() else { return Ok(Vec::new()) };

        // Scenarios run in separate processes, so they share the loads through a file. Its name is a hash of the
        // dataset's path.
        let file_name = data::hex(&Sha256::digest(data.root.as_os_str().as_encoded_bytes()));
        let path = self.options.shared.join(file_name);
        if let Ok(json) = fs::read(&path) {
            return Ok(serde_json::from_slice(&json)?);
        }

        // A broker needs a copy of the log, plus a margin of 10%.
        if facts::free_bytes(&self.options.scratch) < data.bytes + data.bytes / 10 {
            self.skip("Kafka", "there is no disk space under --data for its copy of the log");
            return Ok(Vec::new());
        }

        let mut loads = Vec::new();
        let starts = self.options.broker_starts.map_or(self.kafka_rounds(), |starts| starts.get() as usize);
        if starts < self.kafka_rounds() {
            self.note(format!(
                "Kafka's times are from {starts} of the usual {} brokers.",
                self.kafka_rounds()
            ));
        }
        for _ in 0..starts {
            let ([first, warm], uncached) = broker::load(&kafka, &data.root, self.temp_dir()?.path())?;
            if let Some(reason) = uncached {
                self.note(format!("Kafka's page cache was not fully warm: {reason}."));
            }
            loads.push(KafkaLoad { first, warm });
        }

        fs::write(&path, serde_json::to_vec(&loads)?).map_err(BenchError::io("write", &path))?;
        Ok(loads)
    }
}
