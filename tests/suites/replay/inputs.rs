//! Log directories as operators have them: with lost segments, from several brokers, nested, or symlinked.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::io::FileSystem;
use redrive::log_dir::{LogDir, NoticeKind};
use redrive::replay::Replay;
use redrive::testing::MemoryStorage;
use redrive::types::Offset;
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};

use redrive_tests::harness::replay::{self as harness, PARTITION, ROOT, Root, run_one};

use super::support::offset_checkpoint;

const EPOCHS: &str = "__transaction_state-0/leader-epoch-checkpoint";
const CLEANER: &str = "cleaner-offset-checkpoint";
const HIGH_WATERMARKS: &str = "replication-offset-checkpoint";
const RECOVERY_POINTS: &str = "recovery-point-offset-checkpoint";
/// The content of an index that is in use. Any bytes do whose first entry is neither zero nor negative.
const NONZERO_INDEX: &str = "entry-in-use";

fn segment(offsets: Range<i64>, partition_leader_epoch: i32) -> SegmentFile {
    let batch = |offset: i64| {
        let key = encode_key(0, offset.to_string().as_bytes());
        let spec = BatchSpec::single(offset, key, Some(TransactionValue::default().encode()));
        BatchSpec { partition_leader_epoch, ..spec }.encode()
    };
    SegmentFile { base_offset: offsets.start, bytes: offsets.flat_map(batch).collect() }
}

/// Segments of ten records each, at these base offsets.
fn log(bases: &[i64]) -> Root {
    Root::of(&bases.iter().map(|&base| segment(base..base + 10, 0)).collect::<Vec<_>>())
}

fn segment_file(offset: i64, suffix: &str) -> String {
    format!("{PARTITION}/{offset:020}.{suffix}")
}

/// One storage with all these log directories, and their paths.
fn storage_of(roots: &[Root]) -> (Arc<MemoryStorage>, Vec<PathBuf>) {
    let storage = MemoryStorage::new();
    let paths: Vec<PathBuf> = (0..roots.len()).map(|n| format!("/backup/day-1/broker-{n}").into()).collect();
    for (root, path) in roots.iter().zip(&paths) {
        root.0.iter().for_each(|(name, bytes)| storage.write(path.join(name), bytes.clone()));
    }
    (Arc::new(storage), paths)
}

fn replay_of(roots: &[Root]) -> Replay {
    let (storage, paths) = storage_of(roots);
    Replay::open(storage, paths).unwrap().skip_refused()
}

/// A replica with these leader epochs, each with its offsets.
fn broker(node: i32, epochs: &[(i32, Range<i64>)]) -> Root {
    let segments: Vec<_> = epochs.iter().map(|(epoch, offsets)| segment(offsets.clone(), *epoch)).collect();
    let lines: Vec<_> = epochs.iter().map(|(epoch, offsets)| format!("{epoch} {}", offsets.start)).collect();
    Root::of(&segments)
        .file(EPOCHS, format!("0\n{}\n{}\n", lines.len(), lines.join("\n")))
        .file("meta.properties", format!("version=1\nnode.id={node}\ncluster.id=one\n"))
}

#[test]
fn each_kind_of_evidence_proves_a_loss() {
    let at_20 = &*offset_checkpoint(20);
    let snapshot = |offset| segment_file(offset, "snapshot");
    let index = |offset| segment_file(offset, "index");
    let time_index = |offset| segment_file(offset, "timeindex");
    let with_empty_segment = log(&[0]).file(&segment_file(20, "log"), "");
    let compacted_to_15 = log(&[0, 20]).file(CLEANER, offset_checkpoint(15));

    // Each row has a rule, a log, the name and content of the file that proves the loss, and the lost offsets.
    // A snapshot is evidence by its name alone. An empty cleaner checkpoint shows that the log was never compacted.
    for (rule, root, evidence, content, offsets) in [
        ("recovery point after the end", log(&[0]), RECOVERY_POINTS, at_20, 10..20),
        ("recovery point without any segment", log(&[]), RECOVERY_POINTS, at_20, 0..20),
        ("high watermark after the end", log(&[0]), HIGH_WATERMARKS, at_20, 10..20),
        ("snapshot after the end", log(&[0]), &snapshot(20), "", 10..20),
        ("leader epoch after the end", log(&[0]), EPOCHS, "0\n2\n0 0\n1 15\n", 10..15),
        ("index of a lost last segment", log(&[0]), &index(10), NONZERO_INDEX, 10..11),
        ("index of a lost middle segment", log(&[0, 20]), &time_index(10), NONZERO_INDEX, 10..20),
        ("index of a lost first segment", log(&[10]), &time_index(0), NONZERO_INDEX, 0..10),
        ("leader epoch before the start", log(&[10]), EPOCHS, "0\n1\n0 0\n", 0..10),
        (
            "leader epoch before the start, which a deleted index does not explain",
            log(&[10]).file(&segment_file(5, "index.deleted"), ""),
            EPOCHS,
            "0\n1\n0 0\n",
            0..10,
        ),
        ("snapshot at the start of a gap", log(&[0, 20]), &snapshot(10), "", 10..20),
        ("gap in a log that was never compacted", log(&[0, 20]), CLEANER, "", 10..20),
        ("gap before an empty last segment", with_empty_segment, CLEANER, "", 10..20),
        ("snapshot in a gap, at the first dirty offset", compacted_to_15, &snapshot(15), "", 15..20),
    ] {
        let root = root.file(evidence, content);
        let outcome = run_one(&root.replay());
        let Some(Error::MissingRecords(missing)) = outcome.error() else { panic!("{rule}: {outcome:?}") };
        assert_eq!(missing.offsets, Offset(offsets.start)..Offset(offsets.end), "{rule}");
        assert_eq!(missing.evidence, Path::new(ROOT).join(evidence), "{rule}");

        let lenient = root.replay().lenient(true).run().unwrap();
        assert!(lenient.refused().count() == 0 && !lenient.is_complete(), "{rule}");
    }
}

#[test]
fn outdated_epochs_do_not_hide_a_lost_middle_segment() {
    let root = log(&[10, 30]).file(EPOCHS, "0\n1\n0 0\n").file(CLEANER, "").recovery_point(40);
    let outcome = run_one(&root.replay());
    let Some(Error::MissingRecords(missing)) = outcome.error() else { panic!("{outcome:?}") };
    assert_eq!(missing.offsets, Offset(20)..Offset(30));
}

#[test]
fn compaction_retention_and_truncation_are_not_losses() {
    let compacted = SegmentFile { base_offset: 0, ..segment(5..8, 0) };
    let indexed = |root: Root, offset| root.file(&segment_file(offset, "timeindex"), NONZERO_INDEX);
    for (what, root) in [
        ("bare copy", log(&[10, 30])),
        (
            "compacted",
            log(&[0, 20]).file(CLEANER, offset_checkpoint(20)).file(&segment_file(12, "snapshot"), ""),
        ),
        ("follower of a compacted log", Root::of(&[compacted, segment(20..30, 0)]).file(CLEANER, "")),
        (
            "half renamed",
            indexed(log(&[0, 20]), 10).file(&segment_file(10, "log.deleted"), "").file(CLEANER, ""),
        ),
        ("one record compacted away", log(&[0, 11]).file(CLEANER, "")),
        ("no cleaner checkpoint", log(&[0, 20]).file(&segment_file(12, "snapshot"), "")),
        ("covered index", indexed(log(&[0]), 5)),
        ("unused index", log(&[0]).file(&segment_file(10, "index"), [0; 64])),
        ("expired", indexed(log(&[10]), 0).file(EPOCHS, "0\n1\n0 10\n")),
        ("expiring", log(&[10]).file(&segment_file(0, "log.deleted"), "").file(EPOCHS, "0\n1\n0 0\n")),
        ("new leader", log(&[0]).file(EPOCHS, "0\n2\n0 0\n1 10\n").recovery_point(10)),
    ] {
        assert!(root.replay().run().unwrap().is_complete(), "{what}");
    }

    // A running broker may have truncated its log since it wrote the high watermark.
    let truncated = log(&[0]).file(HIGH_WATERMARKS, offset_checkpoint(20)).file(".lock", "").in_memory();
    truncated.lock(format!("{ROOT}/.lock"));
    assert!(harness::open(truncated).run().unwrap().is_complete());

    // With tiered storage, the checkpointed log start offset is below the first local segment.
    let tiered = Root::default()
        .partition("t-0", &[segment(10..20, 0)])
        .file("t-0/leader-epoch-checkpoint", "0\n1\n0 0\n");
    for (log_starts, is_complete) in [("0\n1\nt 0 0\n", true), ("0\n0\n", false)] {
        let root = tiered.clone().file("log-start-offset-checkpoint", log_starts);
        assert_eq!(root.replay().topic("t").run().unwrap().is_complete(), is_complete);
    }
}

#[test]
fn the_highest_epoch_wins_then_the_longest_log() {
    let mut roots = [
        broker(1, &[(0, 0..30)]),
        broker(2, &[(0, 0..10), (1, 10..12)]),
        broker(3, &[(0, 0..10), (1, 10..15)]),
    ];
    for _ in 0..roots.len() {
        roots.rotate_left(1);
        let outcome = run_one(&replay_of(&roots));
        assert_eq!(outcome.map().unwrap().len().unwrap(), 15);
        let chosen = outcome.directory.clone();
        let expected = [
            NoticeKind::ReplicaLags { end: Offset(12), chosen: chosen.clone(), chosen_end: Offset(15) },
            NoticeKind::ReplicaDiverges { offset: Offset(10), chosen },
        ];
        assert_eq!(outcome.notices.iter().map(|notice| notice.kind.clone()).collect::<Vec<_>>(), expected);
    }

    // A higher epoch wins even if it has no records.
    let idle_leader = run_one(&replay_of(&[broker(1, &[(0, 0..30)]), broker(2, &[(0, 0..10), (1, 10..10)])]));
    assert_eq!(idle_leader.map().unwrap().len().unwrap(), 10);

    let in_sync = run_one(&replay_of(&[broker(2, &[(0, 0..5)]), broker(1, &[(0, 0..5)])]));
    assert!(in_sync.notices.is_empty());
    assert!(in_sync.directory.starts_with("/backup/day-1/broker-1"));
}

#[test]
fn only_an_up_to_date_replica_replaces_an_incomplete_one() {
    let incomplete = broker(1, &[(0, 0..10)]).recovery_point(20);
    let outcome = run_one(&replay_of(&[incomplete.clone(), broker(2, &[(0, 0..20)])]));
    assert_eq!(outcome.map().unwrap().len().unwrap(), 20);
    assert!(matches!(outcome.notices[0].kind, NoticeKind::ReplicaDamaged(_)));

    let outcome = run_one(&replay_of(&[incomplete, broker(2, &[(0, 0..15)])]));
    assert!(matches!(outcome.error(), Some(Error::MissingRecords(_))));
}

#[test]
fn replicas_need_one_cluster_one_topic_and_different_brokers() {
    let node = |id| broker(id, &[(0, 0..5)]);
    let other = node(2).file("meta.properties", "version=1\nnode.id=2\ncluster.id=two\n");
    assert!(matches!(replay_of(&[node(1), other]).run(), Err(Error::ClusterMismatch { .. })));

    let kind = |roots: &[Root]| run_one(&replay_of(roots)).error().map(Error::kind);
    assert_eq!(kind(&[node(1), node(2), node(1)]), Some("duplicate-partition"));

    let of_topic = |id: i32| {
        node(id).file(&format!("{PARTITION}/partition.metadata"), format!("version: 0\ntopic_id: {id:A<22}"))
    };
    assert_eq!(kind(&[of_topic(1), of_topic(2)]), Some("inconsistent-topic-id"));
}

#[test]
fn a_parent_directory_is_refused() {
    let (storage, paths) = storage_of(&[broker(1, &[(0, 0..5)]), log(&[0])]);
    // Left behind by a broker that was pointed at the parent.
    storage.write("/backup/day-1/.lock", "");
    for parent in ["/backup", "/backup/day-1"].map(Path::new) {
        assert!(matches!(LogDir::open(storage.clone(), parent), Err(Error::NotALogDirectory { .. })));
    }
    assert_eq!(LogDir::open(storage, &paths[1]).unwrap().partitions().len(), 1);
}

#[test]
fn a_symlinked_partition_belongs_to_the_directory_with_the_link() {
    let temp = tempfile::tempdir().unwrap();
    let root = temp.path().join("data");
    let moved = temp.path().join("elsewhere");
    log(&[0]).file("log-start-offset-checkpoint", offset_checkpoint(4)).on_disk(&root);
    std::fs::rename(root.join(PARTITION), &moved).unwrap();
    std::os::unix::fs::symlink(&moved, root.join(PARTITION)).unwrap();

    for path in [root.join(PARTITION), root] {
        assert_eq!(run_one(&redrive::replay(&path).unwrap()).map().unwrap().len().unwrap(), 6);
        let dir = LogDir::open(Arc::new(FileSystem), &path).unwrap();
        assert_eq!(dir.open_log(&dir.partitions()[0]).unwrap().log.log_end_offset(), Offset(10));
    }
}
