//! Runs `verify` on the images of a soak. The soak passes if three things hold:
//!
//! - Every [alarm](is_alarm) has a known cause: a defect of Kafka, or records that a kill left only in the journal.
//! - `verify` finds the [damage](crate::damage) that is planted in copies of the healthy directories.
//! - Enough directories show each *event*, such as retention or a kill. Otherwise the soak has exercised too little.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::num::NonZero;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use redrive::internals::inspect::Inspector;
use redrive::internals::verify::{
    Finding, FindingKind, Inconsistency, InconsistencyKind, Severity, Verify, VerifyReport,
};
use redrive_tests::logs::Rng;

use crate::damage::{DAMAGE, Damage};
use crate::image::{Image, base_offset};

/// The number of failures whose images are saved.
const SAVED_MAX: usize = 10;

/// The number of random partitions in which a suitable file for one kind of damage is sought.
const PLANT_ATTEMPTS: usize = 20;

struct Verified {
    report: VerifyReport,
    /// Whether the report or the cross-check has an error, even one with a known cause.
    has_error: bool,
}

/// The offsets before a partition's first segment that a stopped node has left in `.log.deleted` files.
struct Deletion {
    partition: PathBuf,
    offsets: Range<i64>,
}

/// Collects failures and events over all images. [`finish`](Self::finish) gives the verdict.
pub(crate) struct Checker {
    /// The name of the program that writes the directories.
    writer: &'static str,
    /// The number of directories that show each event, and of detections of each kind of damage.
    counts: BTreeMap<String, u64>,
    failures: Vec<String>,
    /// Kafka's log lines about markers that it dropped (KAFKA-20734). Those transactions really hang.
    pub(crate) dropped_markers: BTreeSet<String>,
    /// The partition directories whose last records a kill really left only in the journal.
    pub(crate) behind_journal: BTreeSet<PathBuf>,
    /// The deletions that can explain [outdated epochs](Self::has_outdated_epochs) in later images.
    deleted_before_stop: Vec<Deletion>,
    rng: Rng,
}

impl Checker {
    pub(crate) fn new(writer: &'static str) -> Self {
        Self {
            writer,
            counts: BTreeMap::new(),
            failures: Vec::new(),
            dropped_markers: BTreeSet::new(),
            behind_journal: BTreeSet::new(),
            deleted_before_stop: Vec::new(),
            rng: Rng::new(crate::seed()),
        }
    }

    pub(crate) fn count(&mut self, event: &str, has_happened: bool) {
        *self.counts.entry(event.to_owned()).or_default() += u64::from(has_happened);
    }

    /// Remembers the first segments that the stopped node of `root` was deleting.
    /// They excuse later findings of [outdated epochs](Self::has_outdated_epochs).
    pub(crate) fn note_stop(&mut self, image: &Image, root: &Path) {
        let deleted = image.list(root, "deleted");
        for segment in deleted.iter().filter(|path| path.to_str().unwrap().ends_with(".log.deleted")) {
            let partition = segment.parent().unwrap();
            let start = base_offset(segment);
            let first_kept = image.list(partition, "log").first().map(|path| base_offset(path));
            if let Some(end) = first_kept.filter(|end| start < *end) {
                self.deleted_before_stop
                    .push(Deletion { partition: partition.to_owned(), offsets: start..end });
            }
        }
    }

    /// Whether Kafka stopped between deleting these records and rewriting its leader epochs. After its next startup,
    /// the files are the same as after a loss.
    fn has_outdated_epochs(&self, finding: &Finding) -> bool {
        let FindingKind::MissingRecords { offsets, evidence } = &finding.kind else { return false };
        let covers = |Deletion { partition, offsets: deleted }: &Deletion| {
            *partition == finding.path && deleted.contains(&offsets.start.0) && deleted.end == offsets.end.0
        };
        self.writer == "Kafka"
            && evidence.ends_with("leader-epoch-checkpoint")
            && self.deleted_before_stop.iter().any(covers)
    }

    /// Whether a Kafka follower wrote this wrong transaction index, as it does when it fetches several transactions
    /// at once.
    fn is_hidden_abort(&self, finding: &Finding) -> bool {
        self.writer == "Kafka" && matches!(finding.kind, FindingKind::StableOffsetTooLarge { .. })
    }

    fn is_behind_journal(&self, finding: &Finding) -> bool {
        matches!(finding.kind, FindingKind::Journal(_)) && self.behind_journal.contains(&finding.path)
    }

    fn is_dropped_marker(&self, finding: &Inconsistency) -> bool {
        let name = finding.topic_partition.as_ref().map(ToString::to_string).unwrap_or_default();
        matches!(finding.kind, InconsistencyKind::Hanging(_))
            && self.dropped_markers.iter().any(|line| line.contains(&name))
    }

    /// Verifies each directory alone and, if there are several, all together.
    pub(crate) fn check(&mut self, image: &Image) {
        for root in &image.roots {
            let Verified { report, has_error } = self.verify(image, std::slice::from_ref(root));
            let is_clean = image.files.contains_key(&root.join(".kafka_cleanshutdown"));
            self.count("healthy directories", !has_error);
            self.count("clean shutdowns", is_clean);
            self.count_events(image, &report);
            if !has_error {
                self.plant_damage(image, root, &report, is_clean);
            }
        }

        if image.roots.len() > 1 {
            // Only the failures that this call records matter here.
            let _ = self.verify(image, &image.roots);
            self.count("clusters", true);
        }
    }

    /// Records a failure if an alarm has no known cause, or a log that is behind the journal is not reported.
    fn verify(&mut self, image: &Image, roots: &[PathBuf]) -> Verified {
        let inspector = Inspector::open(image.storage(), roots).unwrap().threads(NonZero::<usize>::MIN);
        let (report, cross_check) = inspector.verify(None, &mut |_| {}).unwrap();

        // Some alarms are right, because the writer has really left something wrong.
        let mut behind_journal = 0;
        let mut known_defects = BTreeSet::new();
        let mut false_alarms = Vec::new();
        for finding in report.all_findings().filter(|finding| is_alarm(finding)) {
            if self.is_behind_journal(finding) {
                behind_journal += 1;
            } else if self.is_hidden_abort(finding) {
                known_defects.insert("directories in which a follower hid an abort");
            } else if self.has_outdated_epochs(finding) {
                known_defects.insert("directories in which a stop left the epochs outdated");
            } else {
                false_alarms.push(finding.to_string());
            }
        }

        let inconsistencies = cross_check.iter().flat_map(|check| &check.findings);
        for finding in inconsistencies.filter(|finding| finding.severity == Severity::Error) {
            if self.is_dropped_marker(finding) {
                known_defects.insert("directories in which Kafka dropped a marker");
            } else {
                false_alarms.push(format!("{finding:?}"));
            }
        }

        // The check of a whole cluster would count its directories a second time.
        if roots.len() == 1 {
            for event in known_defects {
                self.count(event, true);
            }
        }

        if behind_journal != self.behind_journal.len() {
            let message = format!("not all of {:?} were reported as behind the journal", self.behind_journal);
            self.fail(image, &message);
        }
        if !false_alarms.is_empty() {
            false_alarms.truncate(3);
            self.fail(image, &format!("false alarm in {roots:?}: {false_alarms:#?}"));
        }

        let has_error =
            report.errors() > 0 || cross_check.is_some_and(|check| check.count(Severity::Error) > 0);
        Verified { report, has_error }
    }

    /// Counts the effects of the workload, so that a soak that exercises too little cannot pass.
    fn count_events(&mut self, image: &Image, report: &VerifyReport) {
        let has = |kind: &str| report.all_findings().any(|finding| finding.kind.name() == kind);
        self.count("expired producers", has("producers-missing"));
        self.count("unfinished deletions or swaps", has("leftover"));
        self.count("aborted transactions", report.counts().transaction_index_entries > 0);
        self.count("compared snapshots", report.counts().snapshots_compared >= 10);

        let mut retention = false;
        let mut compaction = false;
        let mut starts_inside_segment = false;
        let mut old_snapshots = false;
        for log in &report.partitions {
            let start = log.log_start_offset.0;
            let topic = &log.topic_partition.topic;
            let first_file_offset =
                |extension| image.list(&log.path, extension).first().map(|path| base_offset(path));
            retention |= topic.starts_with("limited") && start > 0;
            compaction |= topic == "compacted" && (log.counts.records as i64) < log.log_end_offset.0 - start;
            starts_inside_segment |= first_file_offset("log").is_some_and(|base| base < start);
            old_snapshots |= first_file_offset("snapshot").is_some_and(|offset| offset < start);
        }

        self.count("retention", retention);
        self.count("compaction", compaction);
        self.count("log start inside a segment", starts_inside_segment);
        self.count("snapshots below the log start", old_snapshots);
    }

    /// Plants each kind of damage in a copy of a healthy partition, and requires that `verify` finds it.
    fn plant_damage(&mut self, image: &Image, root: &Path, report: &VerifyReport, is_clean: bool) {
        // Startup may discard the files of a partition in the middle of a swap.
        let settled = report.partitions.iter().filter(|log| image.list(&log.path, "swap").is_empty());
        let logs: Vec<_> = settled.filter(|log| log.topic_partition.topic != "__cluster_metadata").collect();
        if logs.is_empty() {
            return;
        }

        let mut damaged = image.clone();
        for Damage { finding: kind, needs_clean_shutdown, plant } in DAMAGE {
            if needs_clean_shutdown && !is_clean {
                continue;
            }

            // Not every partition has a suitable file. Each attempt starts with the log directory's own files and
            // one intact partition.
            let planted = (0..PLANT_ATTEMPTS).find_map(|_| {
                let log = *self.rng.pick(&logs);
                damaged.files.retain(|path, _| path.parent() == Some(root));
                let files = image.files.iter().filter(|(path, _)| path.starts_with(&log.path));
                damaged.files.extend(files.map(|(path, bytes)| (path.clone(), bytes.clone())));
                plant(&mut damaged, log, &mut self.rng).map(|()| log)
            });
            let Some(log) = planted else { continue };

            let verify = Verify::open(damaged.storage(), [&log.path]).unwrap();
            let found = verify.run(&AtomicBool::new(false), &mut |_| {}).unwrap();
            if found.all_findings().any(|finding| finding.kind.name() == kind && is_alarm(finding)) {
                self.count(&format!("planted {kind}"), true);
            } else {
                self.fail(&damaged, &format!("planted {kind} was not found in {:?}", log.path));
            }
        }
    }

    /// Records a failure, which [`finish`](Self::finish) reports.
    fn fail(&mut self, image: &Image, message: &str) {
        let mut message = message.to_owned();
        if self.failures.len() < SAVED_MAX {
            let copy = tempfile::Builder::new()
                .prefix("soak-")
                .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
                .unwrap()
                .keep();
            image.save(&copy);
            message += &format!("; saved in {}", copy.display());
        }
        self.failures.push(message);
    }

    /// Requires no failure, `directories` healthy directories, each event in a tenth as many, and each kind of
    /// damage. `floors` are further minimum counts.
    pub(crate) fn finish(self, directories: u64, floors: &[(&str, u64)]) {
        let Self { writer, counts, failures, .. } = self;
        let seed = crate::seed();
        // Unlike `eprintln!`, this is not captured.
        _ = writeln!(
            std::io::stderr(),
            "soak of {writer}, seed {seed}: {} failures, {counts:?}",
            failures.len()
        );
        assert!(failures.is_empty(), "{}", failures[..failures.len().min(40)].join("\n"));

        let require = |event: &str, floor: u64| {
            assert!(counts.get(event).is_some_and(|count| *count >= floor), "{event}: fewer than {floor}");
        };
        require("healthy directories", directories);
        for event in
            ["retention", "compaction", "expired producers", "aborted transactions", "compared snapshots"]
        {
            require(event, directories / 10);
        }
        for damage in DAMAGE {
            require(&format!("planted {}", damage.finding), 1);
        }
        for (event, floor) in floors {
            require(event, *floor);
        }
    }
}

/// Whether a finding says that a file is wrong, even if a broker does not read it yet.
fn is_alarm(finding: &Finding) -> bool {
    finding.severity == Severity::Error || finding.is_latent()
}
