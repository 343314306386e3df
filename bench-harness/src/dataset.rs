//! Provides input for the Criterion benchmarks from the `txn-state-50` fixture. That fixture is a log directory that
//! ships with the repository, with 50 partitions of `__transaction_state`.

use std::fs;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::error::Outcome;
use crate::logs;

pub(crate) const SHIPPED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/txn-state-50");
const TOPIC: &str = "__transaction_state";
/// Partitions of the shipped directory, numbered from 0.
const PARTITIONS: usize = 50;

/// Directories of the shipped directory's partitions, by number.
fn partition_dirs() -> Vec<PathBuf> {
    (0..PARTITIONS).map(|number| Path::new(SHIPPED).join(format!("{TOPIC}-{number}"))).collect()
}

/// Every batch of the shipped directory, one after the other, in one buffer.
///
/// # Errors
/// If a file cannot be read.
pub fn batches() -> Outcome<Vec<u8>> {
    let mut bytes = Vec::new();
    for dir in partition_dirs() {
        for file in logs::files(&dir, "log")? {
            bytes.extend(fs::read(file)?);
        }
    }
    Ok(bytes)
}

/// Creates a temporary log directory that has `times` copies of the shipped partitions, under new numbers. It is in tmpfs if the
/// machine has one. Only the `.log` files are copied.
///
/// # Errors
/// If a file cannot be copied.
pub fn repeated(times: usize) -> Outcome<TempDir> {
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_path_buf() } else { std::env::temp_dir() };
    let root = tempfile::Builder::new().prefix("redrive-bench-").tempdir_in(parent)?;
    for round in 0..times {
        for (number, dir) in partition_dirs().into_iter().enumerate() {
            let copy = root.path().join(format!("{TOPIC}-{}", round * PARTITIONS + number));
            fs::create_dir(&copy)?;
            for file in logs::files(&dir, "log")? {
                if let Some(name) = file.file_name() {
                    fs::copy(&file, copy.join(name))?;
                }
            }
        }
    }
    Ok(root)
}
