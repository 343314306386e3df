//! Counts the bytes and requests that are read from storage. Unlike times, these counts also hold for other disks.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::stat::{major, minor};
use serde::{Deserialize, Serialize};

use crate::facts::storage_read_bytes;
use crate::suite::{Bench, Outcome, Unit};

/// Reads from storage: either the totals so far, or those between two moments.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StorageReads {
    /// The bytes that this process has caused to be read.
    pub(crate) bytes: f64,
    /// The completed reads of the whole device, so other processes count too. `None` without a block device.
    pub(crate) requests: Option<f64>,
}

impl StorageReads {
    /// The totals so far, for the device that holds a directory.
    pub(crate) fn now(dir: &Path) -> Outcome<Self> {
        let bytes = storage_read_bytes().ok_or("the kernel reports no read_bytes")?;

        // The first field of the device's statistics counts its completed reads.
        let device = fs::metadata(dir)?.dev();
        let stat = fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
        let requests = stat.ok().and_then(|stat| stat.split_whitespace().next()?.parse().ok());
        Ok(Self { bytes, requests })
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        let requests = self.requests.zip(earlier.requests).map(|(now, before)| now - before);
        Self { bytes: self.bytes - earlier.bytes, requests }
    }

    /// Returns the mean for one of `operations`.
    pub(crate) fn per(self, operations: u64) -> Self {
        let operations = operations as f64;
        Self { bytes: self.bytes / operations, requests: self.requests.map(|requests| requests / operations) }
    }

    /// Records two cases, named "`subject`, read `span`" and "`subject`, requests `span`". `span` says what the counts
    /// cover, such as "per get". `invalid` is the reason to exclude the samples, if any.
    pub(crate) fn record(self, b: &mut Bench, subject: &str, span: &str, invalid: &Option<String>) {
        // Recording a sample takes the reason out of `b.invalid`, so the reason is set again for each sample.
        b.invalid.clone_from(invalid);
        b.record(format!("{subject}, read {span}"), Unit::Bytes, self.bytes);
        if let Some(requests) = self.requests {
            b.invalid.clone_from(invalid);
            b.record(format!("{subject}, requests {span}"), Unit::Count, requests);
        }
    }
}
