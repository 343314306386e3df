//! Datasets and measurements that scenarios share.

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Command;

use redrive_tools::generate::{IdShape, Scenario as Writer};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::bench::{Bench, stdout_of};
use crate::error::{BenchError, Outcome};
use crate::job::{Job, Once, Work};
use crate::scenario::{Cache, Data, IdentityName, IoName, Named};
use crate::{broker, data, page_cache};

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
        for file in data::files_below(&self.root)? {
            let copy = target.as_ref().join(file.strip_prefix(&self.root)?);
            fs::create_dir_all(copy.parent().unwrap_or(&copy))
                .and_then(|()| fs::copy(&file, &copy))
                .map_err(BenchError::io("write", &copy))?;
        }
        Ok(())
    }
}

/// Kafka's load times in seconds, with a warm page cache.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KafkaLoad {
    /// The first load after startup.
    pub first: f64,
    /// The load after a re-election in the same JVM.
    pub warm: Option<f64>,
}

impl Bench {
    /// Returns a dataset, which is generated once per run.
    pub fn dataset(&self, writer: Writer, ids: u64, partitions: u32) -> Outcome<Dataset> {
        let transactions = if writer == Writer::Distinct { 1 } else { 5 }.try_into()?;
        let (writer, id_shape) = (Named(writer), Named(IdShape::Prefix));
        let spec = Data { writer, seed: 1, ids, transactions, partitions: partitions.try_into()?, id_shape };
        let (root, made) = data::prepare(&spec, &self.options.datasets)?;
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
        let work = Work::Redrive { threads, identity: IdentityName::Exact, io: IoName::Auto, loads: 1 };
        self.invalid = page_cache::bring_and_check(&data::segments(&data.root)?, cache)?.err();
        let mut measured =
            Job { root: data.root.clone(), work, answer: false }.run_in(&self.options.program)?;
        let once = measured.times.pop().ok_or("the load reported no time")?;
        self.same_answer(
            "ids, records and bytes",
            (once.ids, once.records, once.bytes),
            (data.ids, data.records, data.bytes),
        )?;
        Ok(once)
    }

    /// Returns the directory of Kafka's jars, or reports Kafka as skipped.
    pub fn kafka_jars(&mut self) -> Option<PathBuf> {
        let fetch = || -> Outcome<PathBuf> {
            let version = self.options.kafka.as_ref().ok_or("add --against broker:4.4.0")?;
            stdout_of(Command::new("java").arg("-version"))
                .map_err(|_| "install JDK 17 or later, and Maven")?;
            Ok(broker::jars(version, &self.options.cache)?)
        };
        fetch().map_err(|reason| self.skip("Kafka", reason)).ok()
    }

    /// Returns Kafka's load times for a dataset, which are measured once per run.
    pub fn kafka_load(&mut self, data: &Dataset) -> Outcome<Option<KafkaLoad>> {
        let (Some(_), Some(version)) = (self.kafka_jars(), &self.options.kafka) else { return Ok(None) };
        let path =
            self.options.shared.join(data::hex(&Sha256::digest(data.root.as_os_str().as_encoded_bytes())));
        if let Ok(json) = fs::read(&path) {
            return Ok(serde_json::from_slice(&json)?);
        }
        let made = serde_json::from_slice(&fs::read(data.root.with_file_name("made.json"))?)?;
        let (program, data) = (self.options.program.clone(), self.options.cache.clone());
        let settings = crate::run::Settings { program, data, broker_starts: NonZero::<u32>::MIN };
        let rows = broker::rows(version, &made, None, &settings, &mut |_| {})?;
        let [first, warm] = [0, 1].map(|row| rows[row].samples[0].once.seconds);
        let load = KafkaLoad { first, warm: Some(warm) };
        fs::write(&path, serde_json::to_vec(&load)?).map_err(BenchError::io("write", &path))?;
        Ok(Some(load))
    }
}
