//! `redrive offsets` on old and unusual logs: it reads what Kafka reads, and says what it leaves out.

use std::fs;

use redrive_tests::logs::Codec;

use crate::startup::node::{METADATA_LOG, Node, segment};
use crate::startup::records::{classic_group, commit, group_record, message, messages};

const SEGMENT: &str = "disk2/__consumer_offsets-1/00000000000000000000.log";

#[test]
fn commits_in_old_message_formats_are_loaded_with_any_codec() {
    let old = [commit("billing", 0, 4), commit("billing", 1, 7)];
    for (magic, codec) in
        [(0, Codec::None), (1, Codec::None), (0, Codec::Gzip), (1, Codec::Snappy), (1, Codec::Lz4)]
    {
        let node = Node::healthy();
        node.write(SEGMENT, [messages(magic, codec, &old), segment(2, &[commit("billing", 0, 30)])].concat());
        let run = node.run("offsets --group billing --format csv").expect(0);
        assert_eq!(run.text(), "orders,0,30\norders,1,7\n", "format {magic}, {codec:?}");
        assert_eq!(
            node.run("profile --format json --runs 0").expect(0).json()["consumerOffsets"]["records"],
            4
        );
        assert_eq!(node.verify()["startup"], "ok");
    }
}

#[test]
fn a_corrupt_message_inside_an_old_wrapper_refuses_the_partition() {
    let mut inner = messages(1, Codec::None, &[commit("billing", 0, 4)]);
    *inner.last_mut().unwrap() ^= 1;
    let node = Node::healthy();
    node.write(SEGMENT, message(0, 1, Codec::Gzip, None, &Codec::Gzip.compress(&inner)));
    node.run("offsets").expect(1).warns("the CRC of the inner message");
}

#[test]
fn an_export_of_all_groups_names_the_partitions_that_it_lacks() {
    let node = Node::healthy();
    assert_eq!(node.run("offsets").expect(0).stderr, "");
    let stray = format!("disk2/__consumer_offsets-1.{}-stray", "5a".repeat(16));
    fs::rename(node.path("disk2/__consumer_offsets-1"), node.path(&stray)).unwrap();
    let run = node.run("offsets --format csv").expect(3);
    assert_eq!(run.text(), "shipping,orders,0,1\n");
    run.warns(&stray);
    run.warns("are missing: 1;");
    assert_eq!(node.run("offsets --group shipping").expect(0).stderr, "");
}

#[test]
fn without_the_metadata_log_the_ids_show_that_later_partitions_are_missing() {
    // With two partitions, `shipping` belongs in 0. It can be in 1 only if there are more.
    let node = Node::with_tail(&[commit("shipping", 0, 1)]);
    fs::remove_dir_all(node.path(METADATA_LOG)).unwrap();
    node.run("offsets").warns("groups may be missing");
}

#[test]
fn groups_that_keep_their_positions_elsewhere_are_named() {
    const SHARE_GROUP_METADATA: i16 = 11;

    let node = Node::with_tail(&[
        group_record(SHARE_GROUP_METADATA, "workers"),
        classic_group("sinks", "connect", &[]),
    ]);
    node.run("offsets --group workers").expect(3).warns("1 share group, such as workers");
    node.run("offsets --group sinks --format csv").expect(1).warns("positions elsewhere");
}

#[test]
fn a_group_whose_id_is_a_formula_can_be_exported_alone() {
    let node = Node::with_tail(&[commit("=cmd()", 0, 5)]);
    assert_eq!(node.run("offsets --format csv --group==cmd()").expect(0).text(), "orders,0,5\n");
}
