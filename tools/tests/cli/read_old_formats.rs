//! Logs that still have messages of formats 0 and 1.

use redrive_tests::logs::Codec;
use serde_json::{Value, json};

use crate::common::{Run, redrive};
use crate::startup::node::{Node, segment};
use crate::startup::records::{Record, message, messages};

fn records(keys: &[&str]) -> Vec<Record> {
    keys.iter().map(|key| (key.as_bytes().to_vec(), Some(b"value".to_vec()))).collect()
}

/// Runs a command on a partition that has only this segment.
fn run(command: &str, base: i64, log: &[u8]) -> Run {
    let node = Node::healthy();
    node.write(&format!("old/orders-0/{base:020}.log"), log);
    node.write("old/orders-0/leader-epoch-checkpoint", format!("0\n1\n1 {base}\n"));
    redrive(command.split(' ').map(Into::into).chain([node.path("old/orders-0")]))
}

fn read(options: &str, base: i64, log: &[u8]) -> Value {
    let run = run(&format!("read --full-text --format ndjson {options}"), base, log).expect(0);
    run.lines().iter().map(|record| json!([record["offset"], record["key"]])).collect()
}

#[test]
fn old_messages_are_read_before_and_between_batches() {
    for (magic, codec) in [(0, Codec::None), (0, Codec::Gzip), (1, Codec::Snappy)] {
        let log = [
            messages(magic, codec, &records(&["a", "b", "c"])),
            segment(3, &records(&["d"])),
            message(4, magic, Codec::None, Some(b"e"), b"value"),
        ]
        .concat();
        let all = json!([[0, "a"], [1, "b"], [2, "c"], [3, "d"], [4, "e"]]);
        assert_eq!(read("--isolation read-committed", 0, &log), all, "format {magic}, {codec:?}");
        assert_eq!(read("--from 1 --max-records 1", 0, &log), json!([[1, "b"]]), "format {magic}, {codec:?}");
    }
}

#[test]
fn a_corrupt_message_inside_an_old_wrapper_ends_the_read() {
    let mut inner = messages(1, Codec::None, &records(&["a"]));
    *inner.last_mut().unwrap() ^= 1;
    let wrapper = message(0, 1, Codec::Gzip, None, &Codec::Gzip.compress(&inner));
    run("read", 0, &wrapper).expect(1).warns("the CRC of the inner message");
}

#[test]
fn only_the_first_message_of_a_log_may_begin_below_its_segment() {
    for magic in [0, 1] {
        let wrapper = messages(magic, Codec::Gzip, &records(&["a", "b", "c", "d"]));
        let log = [wrapper.clone(), segment(4, &records(&["c"]))].concat();
        assert_eq!(read("--from-beginning", 2, &log), json!([[2, "c"], [3, "d"], [4, "c"]]));
        assert_eq!(read("--latest", 2, &log), json!([[3, "d"], [4, "c"]]));
        run("verify", 2, &log).expect(0);

        let repeated = [segment(2, &records(&["c"])), wrapper.clone()].concat();
        for (base, log) in [(4, wrapper), (2, repeated)] {
            run("verify", base, &log).expect(1).prints("[below-base]");
            run("read --latest", base, &log).expect(1);
        }
    }
}
