//! `redrive offsets` after a topic was deleted and created again.

use std::path::Path;

use redrive::Uuid;

use crate::common::{Run, command, finish, write_file, write_topic};
use crate::offsets_log::OffsetsLog;

const OLD: Option<Uuid> = Some(Uuid([1; 16]));
const NEW: Option<Uuid> = Some(Uuid([2; 16]));
const EARLIER_TOPIC: &str = "belong to an earlier topic, which was deleted and created again";
const UNCHECKED: &str = "not checked: whether the offsets in orders";

fn commit(log: &mut OffsetsLog, offset: i64, topic_id: Option<Uuid>) {
    log.topic_id = topic_id;
    log.commit("billing", 1, offset).now_ms += 1000;
}

pub(crate) fn write_replica(root: &Path, topic_id: Uuid) {
    let path = write_topic(root, "orders-0", &[]).with_file_name("partition.metadata");
    write_file(path, format!("version: 0\ntopic_id: {topic_id}"));
}

fn offsets(root: &Path, options: &str) -> Run {
    finish(command().arg("offsets").arg(root).arg("--group=billing").args(options.split(' ')))
}

#[test]
fn an_earlier_offset_is_suggested_and_exported_silently_only_if_its_topic_is_the_present_one() {
    // The topic ids of the lost commit, of a later commit, and of the replica.
    for (case, lost, later, replica, warning) in [
        (
            "a later commit, which may have outlived the topic, has the same id",
            OLD,
            OLD,
            None,
            Some(UNCHECKED),
        ),
        ("the replica has the same id", OLD, None, OLD, None),
        ("a later commit has another id", OLD, NEW, None, Some(EARLIER_TOPIC)),
        ("the replica has another id", OLD, None, NEW, Some(EARLIER_TOPIC)),
        ("only a stale replica has the same id", OLD, NEW, OLD, Some(EARLIER_TOPIC)),
        ("nothing shows the present id", OLD, None, None, Some(UNCHECKED)),
        ("the lost commit has no id", None, NEW, NEW, Some(UNCHECKED)),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut log = OffsetsLog::at(1000);
        commit(&mut log, 300, lost);
        log.delete("billing", 1);
        if later.is_some() {
            commit(&mut log, 20, later);
        }
        log.write(dir.path(), 0);
        replica.into_iter().for_each(|id| write_replica(dir.path(), id));

        let is_earlier = warning == Some(EARLIER_TOPIC);
        let history = offsets(dir.path(), "--history").expect(0);
        let status = warning.map_or(0, |_| if is_earlier { 1 } else { 3 });
        let export = offsets(dir.path(), "--as-of=1999 --format=csv").expect(status);
        assert_eq!(export.text(), if is_earlier { "" } else { "orders,0,300\n" }, "{case}");
        for stderr in [history.stderr, export.stderr] {
            let found = [EARLIER_TOPIC, UNCHECKED].into_iter().find(|text| stderr.contains(text));
            assert_eq!(found, warning, "{case}: {stderr}");
        }

        let document = offsets(dir.path(), "--as-of=1999 --format=json").json();
        assert_eq!(document["offsets"][0]["offset"], 300, "{case}");
        assert_eq!(document["doubts"].to_string().contains(EARLIER_TOPIC), is_earlier, "{case}");
    }
}

#[test]
fn an_offset_that_has_outlived_its_topic_is_not_exported() {
    let dir = tempfile::tempdir().unwrap();
    let mut log = OffsetsLog::at(1000);
    commit(&mut log, 300, OLD);
    log.write(dir.path(), 0);
    offsets(dir.path(), "--format=csv").expect(3).warns(UNCHECKED);
    write_replica(dir.path(), NEW.unwrap());

    let export = offsets(dir.path(), "--format=csv").expect(1);
    assert_eq!(export.text(), "");
    export.warns(EARLIER_TOPIC);
}
