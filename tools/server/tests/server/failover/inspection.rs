//! The verdicts of the inspector on the directories of a cluster.

use std::path::PathBuf;
use std::sync::Arc;

use redrive::inspect::{Inspector, UndecidedReason, Verdict};
use redrive::io::FileSystem;
use redrive_tests::logs::{BatchSpec, SegmentFile, TRANSACTIONAL, write_partition};

use super::cluster::{Cluster, NODES};
use super::workload::Writer;

#[test]
fn a_transaction_without_an_id_hangs_only_if_all_nodes_are_inspected() {
    let mut cluster = Cluster::running(&[]);
    let mut writer = Writer::new(&cluster, 0);
    writer.run(1);
    writer.until_complete();
    cluster.until_in_sync();
    NODES.into_iter().for_each(|node| cluster.stop(node));
    let batch = BatchSpec {
        attributes: TRANSACTIONAL,
        producer_id: 7,
        producer_epoch: 0,
        base_sequence: 0,
        ..BatchSpec::single(0, b"key".to_vec(), None)
    };
    let segment = SegmentFile { base_offset: 0, bytes: batch.encode() };
    write_partition(&cluster.dir(0).join("planted-0"), &[segment]).unwrap();

    let verdicts = |paths: &[PathBuf]| -> Vec<_> {
        let inspector = Inspector::open(Arc::new(FileSystem), paths).unwrap();
        let open = inspector.open_transactions(|_| true).unwrap();
        open.transactions.into_iter().map(|open| (open.verdict, open.may_be_catching_up)).collect()
    };
    let dirs = NODES.map(|node| cluster.dir(node));
    let undecided = [(Verdict::Undecided(UndecidedReason::IncompleteLog), true)];
    assert_eq!(verdicts(&dirs[..1]), undecided);
    assert_eq!(verdicts(&dirs[..2]), undecided);
    assert_eq!(verdicts(&[dirs[0].clone(), dirs[1].clone(), dirs[2].join("orders-0")]), undecided);
    assert_eq!(verdicts(&dirs), [(Verdict::Hanging, false)]);
}
