//! Generated logs of `__consumer_offsets`, and a real broker's load of them.

use std::path::Path;
use std::time::Duration;

use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestGroup;
use kafka_protocol::messages::{GroupId, OffsetFetchRequest};
use redrive_kafka::{Controllers, Kafka, wait_for};
use tempfile::TempDir;

use crate::page_cache::{self, Writes};
use crate::suite::{Bench, Outcome, stdout_of};
use crate::{broker, logs};

const LOAD_LIMIT: Duration = Duration::from_secs(300);
/// The number of groups whose offsets are compared with the broker's.
const GROUPS_CHECKED: usize = 1000;
/// Later versions identify a topic by its id, and not by its name.
const OFFSET_FETCH_VERSION: i16 = 9;

/// Writes a log with `redrive generate`, and then again in small appends, as a broker would. `options` start with the
/// workload. The default is one partition.
pub(super) fn generate(b: &Bench, keys: u64, options: &str) -> Outcome<TempDir> {
    let dir = b.temp_dir()?;
    let default_partitions = if options.contains("--partitions") { None } else { Some("--partitions=1") };
    let common = ["--coordinator=group", &format!("--ids={keys}"), "--out"];
    stdout_of(
        b.redrive()
            .arg("generate")
            .args(options.split_whitespace())
            .args(default_partitions)
            .args(common)
            .arg(dir.path()),
    )?;
    page_cache::rewrite(&logs::files(dir.path(), "log")?, Writes::Small)?;
    Ok(dir)
}

/// Has a new broker load a copy of a log, and checks its answers against a replay. Returns the seconds
/// of the load, without the wait for the loader's thread.
pub(super) fn kafka_load(b: &Bench, kafka: &Kafka, logs: &Path) -> Outcome<f64> {
    let dir = b.temp_dir()?;
    let loaded = redrive::replay(logs)?.run_offsets()?;
    let partitions = loaded.partitions.len();

    let count = format!("offsets.topic.num.partitions={partitions}");
    let settings = [&count, "log.cleaner.enable=false"];
    let brokers = 1;
    let mut cluster = broker::start(kafka, dir.path(), brokers, Controllers::First, &settings)?;
    cluster.create_offsets_log(Some(logs))?;

    let seconds = cluster.broker(1).wait_for("the load", LOAD_LIMIT, |log| {
        let loads: Vec<_> = log.lines().filter_map(load_seconds).take(partitions).collect();
        (loads.len() == partitions).then(|| loads.iter().sum())
    })?;

    // The broker's offsets must equal redrive's for a sample of the groups.
    let groups = Vec::from_iter(loaded.maps().flat_map(|map| map.groups()).take(GROUPS_CHECKED));
    // Without a list of topics, the broker returns all offsets of the group.
    let all_offsets_of = |id: &String| {
        OffsetFetchRequestGroup::default().with_group_id(GroupId(id.clone().into())).with_topics(None)
    };
    let request = OffsetFetchRequest::default()
        .with_groups(groups.iter().map(|group| all_offsets_of(&group.id)).collect());
    let answers = wait_for("OffsetFetch", LOAD_LIMIT, || {
        let answers = cluster.call_up_to(&request, OFFSET_FETCH_VERSION)?.groups;
        let are_all_served = answers.iter().all(|group| group.error_code == 0);
        Ok(are_all_served.then_some(answers))
    })?;

    b.same_answer("the number of groups", answers.len(), groups.len())?;
    for (answer, group) in answers.iter().zip(&groups) {
        let mut fetched = Vec::from_iter(answer.topics.iter().flat_map(|topic| {
            topic
                .partitions
                .iter()
                .map(|one| (topic.name.as_str(), one.partition_index, one.committed_offset))
        }));
        fetched.sort_unstable();
        let own = group.offsets.iter().map(|one| (&one.topic[..], one.partition, one.commit.offset));
        b.same_answer(format!("the offsets of {}", group.id), fetched, own.collect())?;
    }
    Ok(seconds)
}

/// Parses the line that ends a load, of Kafka 3.9 or 4.x.
fn load_seconds(line: &str) -> Option<f64> {
    let (_, message) = line.split_once("Finished loading")?;
    let (_, rest) = message.split_once(" from __consumer_offsets-")?;
    let number_after = |word| {
        let (_, after) = rest.split_once(word)?;
        let digits = after.split(|c: char| !c.is_ascii_digit()).next()?;
        digits.parse::<f64>().ok()
    };
    // The total time follows " in ". The wait follows " where " in 4.x, and " of which " in 3.9.
    let total_ms = number_after(" in ")?;
    let wait_ms = number_after(" where ").or_else(|| number_after(" of which "))?;
    Some((total_ms - wait_ms) / 1e3)
}

#[cfg(test)]
mod tests {
    use super::load_seconds;

    #[test]
    fn the_load_time_excludes_the_wait_in_both_versions() {
        let old = "INFO [GroupMetadataManager brokerId=1] Finished loading offsets and group metadata from \
                   __consumer_offsets-0 in 8200 milliseconds for epoch 2, of which 200 milliseconds was spent in";
        let new = "INFO [GroupCoordinator id=1] Finished loading of metadata from __consumer_offsets-0 with epoch 2 \
                   in 9500ms where 500ms was spent in the scheduler. Loaded 7 records";
        assert_eq!([old, new, "Scheduling loading"].map(load_seconds), [Some(8.0), Some(9.0), None]);
    }
}
