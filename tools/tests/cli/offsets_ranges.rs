//! `offsets --check-range` on log directories.

use std::fs;

use serde_json::json;

use crate::startup::node::{Node, segment};
use crate::startup::records::commit;

const CHECK: &str = "offsets --group billing --check-range --format ndjson";

#[test]
fn an_offset_is_in_range_from_the_log_start_up_to_and_including_the_log_end() {
    for (offset, message) in [
        (-1, None),
        (3, Some("group billing has offset 3 in orders-0, before the log start offset, 4")),
        (4, None),
        (10, None),
        (11, Some("group billing has offset 11 in orders-0, after the log end offset, 10")),
    ] {
        let node = Node::with_tail(&[commit("billing", 0, offset)]);
        node.write("disk1/log-start-offset-checkpoint", "0\n1\norders 0 4\n");
        let run = node.run(CHECK).expect(message.is_some().into());
        let row = run.json();
        assert_eq!(
            json!([row["logStartOffset"], row["logEndOffset"], row["outOfRange"]]),
            json!([4, 10, message.is_some()])
        );
        assert_eq!(run.stderr.lines().next().map(|line| line.trim_start_matches("redrive: ")), message);
    }
}

#[test]
fn an_offset_in_remote_storage_is_in_range() {
    let node = Node::healthy();
    for suffix in ["log", "index", "timeindex"] {
        fs::remove_file(node.path(&format!("disk1/orders-0/00000000000000000000.{suffix}"))).unwrap();
    }
    node.write("disk1/orders-0/00000000000000000100.log", segment(100, &[(vec![1], None)]));
    assert_eq!(node.run(CHECK).expect(0).json()["logStartOffset"], 0);
}

#[test]
fn an_offset_in_an_absent_partition_is_reported_as_unchecked() {
    let run = Node::with_tail(&[commit("billing", 0, 5), commit("billing", 7, 5)]).run(CHECK).expect(3);
    assert_eq!(json!([run.lines()[0]["outOfRange"], run.lines()[1]["outOfRange"]]), json!([false, null]));
    run.warns("1 partition, such as orders-7");
}
