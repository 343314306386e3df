//! Generates and caches the log directories of scenarios.
//!
//! ```text
//! DATA/<writer>-<ids>-<partitions>/logs/       the log directory
//! DATA/<writer>-<ids>-<partitions>/made.json   creation time and totals
//! ```

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::thread;

use redrive_tools::generate::{IdShape, Scenario as Writer, Spec, Volume, generate};
use redrive_tools::text::now_ms;
use serde::{Deserialize, Serialize};

use crate::error::{BenchError, Outcome};

/// Maximum age of cached data in ms. Older data is generated again, because a broker expires ids by their timestamps.
const AGE_MAX_MS: i64 = 14 * 86_400_000;
/// A copy of more bytes than this is synced.
const UNSYNCED_COPY_BYTES_MAX: u64 = 1 << 20;

/// The log directory of a scenario, as `redrive generate` makes it.
#[derive(Clone, Debug)]
pub struct Data {
    /// The workload.
    pub writer: Writer,
    /// Transactional ids.
    pub ids: u64,
    /// Partitions of the topic.
    pub partitions: NonZero<u32>,
}

/// The age and the totals of a generated log directory.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Made {
    /// Time of the log's end, as Unix time in ms.
    pub now_ms: i64,
    /// Version of the generator's package.
    pub generator: String,
    /// Ids that a load must find.
    pub ids: u64,
    /// Records, tombstones included.
    pub records: u64,
    /// Bytes of the segments.
    pub bytes: u64,
}

const TRANSACTIONS_PER_ID: NonZero<u32> = NonZero::new(5).unwrap();

/// Converts a scenario's data to generator parameters.
fn spec(data: &Data, now_ms: i64) -> Spec {
    let seed = 1;
    let mut spec = Spec::new(data.writer, seed, now_ms);
    spec.volume = Volume::Ids(data.ids);
    spec.transactions =
        if data.writer == Writer::Distinct { NonZero::<u32>::MIN } else { TRANSACTIONS_PER_ID };
    spec.partitions = data.partitions;
    spec.id_shape = IdShape::Prefix;
    spec.threads = thread::available_parallelism().unwrap_or(NonZero::<usize>::MIN);
    spec
}

/// Returns the log directory under `cache` and its totals. Generates it if it is missing, or so old that a broker
/// would soon expire its ids.
///
/// `finish` gets the segments of a new or a reused directory, and may write them again. If it does not complete, the
/// next call generates the directory again.
///
/// # Errors
/// [`BenchError::Io`], [`BenchError::Generate`], [`BenchError::Content`].
pub fn prepare(
    data: &Data,
    cache: &Path,
    finish: impl FnOnce(&[PathBuf]) -> Result<(), BenchError>,
) -> Result<(PathBuf, Made), BenchError> {
    let dir = cache.join(format!("{}-{}-{}", data.writer.name(), data.ids, data.partitions));
    let logs = dir.join("logs");
    let made_path = dir.join("made.json");

    let made = match reusable(&made_path)? {
        Some(made) => {
            fs::remove_file(&made_path).map_err(BenchError::io("remove", &made_path))?;
            made
        }
        None => generate_anew(data, &dir, &logs)?,
    };
    finish(&segments(&logs)?)?;

    // This file is written last, so that it marks the dataset as complete.
    let text = serde_json::to_vec_pretty(&made).map_err(BenchError::content("made.json"))?;
    fs::write(&made_path, text).map_err(BenchError::io("write", &made_path))?;
    Ok((logs, made))
}

/// Reads the totals of a dataset, unless it is incomplete, too old or from another version.
fn reusable(made_path: &Path) -> Result<Option<Made>, BenchError> {
    let Ok(text) = fs::read(made_path) else { return Ok(None) };
    let made: Made =
        serde_json::from_slice(&text).map_err(BenchError::content(made_path.to_string_lossy()))?;
    let is_young = (0..AGE_MAX_MS).contains(&now_ms().saturating_sub(made.now_ms));
    Ok((made.generator == env!("CARGO_PKG_VERSION") && is_young).then_some(made))
}

/// Empties `dir`, and generates the log directory `logs` in it.
fn generate_anew(data: &Data, dir: &Path, logs: &Path) -> Result<Made, BenchError> {
    // Any existing data is stale or incomplete.
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(BenchError::io("remove", dir))?;
    }
    fs::create_dir_all(dir).map_err(BenchError::io("create", dir))?;

    let now_ms = now_ms();
    let summary = generate(&spec(data, now_ms), logs, &mut ())?;
    let sum = |count: fn(&redrive_tools::generate::PartitionSummary) -> u64| {
        summary.partitions.iter().map(count).sum::<u64>()
    };
    Ok(Made {
        now_ms,
        generator: env!("CARGO_PKG_VERSION").to_owned(),
        ids: sum(|partition| partition.ids),
        records: sum(|partition| partition.records),
        bytes: sum(|partition| partition.bytes),
    })
}

/// Lower-case hexadecimal digits.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Lists the transaction log's segments, sorted by directory name and base offset.
///
/// # Errors
/// [`BenchError::Io`].
pub fn segments(root: &Path) -> Result<Vec<PathBuf>, BenchError> {
    let mut files = partition_files(root)?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
    Ok(files)
}

/// Lists the files of the transaction log's partitions, without deleted, stray or future replicas.
pub(crate) fn partition_files(root: &Path) -> Result<Vec<PathBuf>, BenchError> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root).map_err(BenchError::io("list", root))? {
        let name = entry.map_err(BenchError::io("list", root))?.file_name();
        let suffix = name.to_str().and_then(|name| name.strip_prefix("__transaction_state-"));
        if suffix.is_some_and(|suffix| suffix.parse::<u32>().is_ok()) {
            files.extend(files_below(&root.join(name))?);
        }
    }
    files.sort();
    Ok(files)
}

/// Copies files below `from` to the same paths below `to`. Syncs large ones, so that no writeback disturbs a
/// measurement.
pub(crate) fn copy(files: &[PathBuf], from: &Path, to: &Path) -> Outcome {
    for file in files {
        let path = to.join(file.strip_prefix(from)?);
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(to))?;
            // Unlike `fs::copy`, this gives a writable copy of a read-only file.
            let mut copy = fs::File::create(&path)?;
            let copied_bytes = std::io::copy(&mut fs::File::open(file)?, &mut copy)?;
            if copied_bytes > UNSYNCED_COPY_BYTES_MAX { copy.sync_data() } else { Ok(()) }
        };
        write().map_err(BenchError::io("copy to", &path))?;
    }
    Ok(())
}

/// Lists the files below a directory, at any depth.
pub(crate) fn files_below(dir: &Path) -> Result<Vec<PathBuf>, BenchError> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).map_err(BenchError::io("list", dir))? {
        let entry = entry.map_err(BenchError::io("list", dir))?;
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if is_dir {
            files.extend(files_below(&entry.path())?);
        } else {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

/// A directory for a test. It prefers tmpfs, because syncs would take most of the time on a disk.
#[cfg(test)]
pub(crate) fn scratch_dir() -> tempfile::TempDir {
    let memory =
        tempfile::tempdir_in("/dev/shm").ok().filter(|dir| crate::facts::free_bytes(dir.path()) > 1 << 30);
    memory.unwrap_or_else(|| tempfile::tempdir().expect("a directory"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dataset_is_generated_once_per_set_of_parameters() {
        let cache = tempfile::tempdir().expect("a directory");
        let three = NonZero::new(3).expect("not zero");
        let mut data = Data { writer: Writer::UpdateHeavy, ids: 300, partitions: three };
        let (logs, made) = prepare(&data, cache.path(), |_| Ok(())).expect("made");
        assert!(made.ids > 250 && made.records > 1000, "{made:?}");
        let bytes: u64 = segments(&logs)
            .expect("a list")
            .iter()
            .map(|path| fs::metadata(path).expect("a file").len())
            .sum();
        assert_eq!(bytes, made.bytes);
        let mark = logs.join("mark");
        fs::write(&mark, "").expect("a mark");
        assert_eq!(prepare(&data, cache.path(), |_| Ok(())).expect("there"), (logs.clone(), made));
        assert!(mark.exists(), "it was made again");

        let interrupted = prepare(&data, cache.path(), |_| Err(BenchError::Load("interrupted".to_owned())));
        assert!(interrupted.is_err());
        prepare(&data, cache.path(), |_| Ok(())).expect("made");
        assert!(!mark.exists(), "an unfinished dataset was reused");

        data.ids += 1;
        assert_ne!(prepare(&data, cache.path(), |_| Ok(())).expect("made").0, logs);
    }
}
