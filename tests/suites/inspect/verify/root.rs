//! A builder of small log directories.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use redrive::internals::verify::{Finding, Verify, VerifyReport};
use redrive::testing::MemoryStorage;

const CLEAN: (&str, &[u8]) = (".kafka_cleanshutdown", b"{\"version\":0,\"brokerEpoch\":1}");

/// A log directory in memory: file contents by relative path.
#[derive(Clone, Default)]
pub(super) struct Root(pub(super) BTreeMap<String, Vec<u8>>);

impl Root {
    pub(super) fn file(mut self, name: &str, bytes: impl Into<Vec<u8>>) -> Self {
        self.0.insert(name.to_owned(), bytes.into());
        self
    }

    pub(super) fn clean(self) -> Self {
        self.file(CLEAN.0, CLEAN.1)
    }

    pub(super) fn without(mut self, name: &str) -> Self {
        self.0.remove(name).expect("an existing file");
        self
    }

    pub(super) fn crashed(self) -> Self {
        self.without(CLEAN.0)
    }

    /// A copy in which the bits of `mask` are flipped in one byte of a file.
    pub(super) fn flipped(&self, name: &str, at: usize, mask: u8) -> Self {
        let mut root = self.clone();
        root.0.get_mut(name).expect("an existing file")[at] ^= mask;
        root
    }

    pub(super) fn verify(&self) -> VerifyReport {
        let storage = MemoryStorage::new();
        for (name, bytes) in &self.0 {
            storage.write(format!("/logs/{name}"), bytes.clone());
        }
        let verify = Verify::open(Arc::new(storage), ["/logs"]).expect("a log directory");
        let verify = verify.threads(std::num::NonZero::<usize>::MIN);
        verify.run(&AtomicBool::new(false), &mut |_| {}).expect("a report")
    }

    /// The findings of one file.
    pub(super) fn findings_of(&self, name: &str) -> Vec<Finding> {
        let path = Path::new("/logs").join(name);
        self.verify().all_findings().filter(|finding| finding.path == path).cloned().collect()
    }
}

/// The relative path and the kind of each finding in a [`Root`].
pub(super) fn found(report: &VerifyReport) -> Vec<(String, &'static str)> {
    let describe = |finding: &Finding| {
        let path = finding.path.strip_prefix("/logs").expect("below the root");
        (path.display().to_string(), finding.kind.name())
    };
    report.all_findings().map(describe).collect()
}
