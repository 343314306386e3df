//! The log directory of a mirror: its logs, and a *manifest* for each topic.
//!
//! A manifest records which cluster and topic the copy came from, and how far each partition has got. It is written
//! only after the logs are durable, so it never claims more than they hold.

use std::fmt::Display;
use std::num::NonZero;
use std::path::{Path, PathBuf};

use redrive::Error;
use redrive::internals::inspect::Origin;
use redrive::internals::{
    FileUsers, LockedDirectory, LogManager, OpenOptions, discard_manifest, truncations,
};
use redrive::io::FileSystem;
use redrive::log::LogConfig;
use redrive::log_dir::files::layout::PARTITION_METADATA;
use redrive::types::TopicPartition;

use super::replica::PartitionCopy;
use crate::cluster::{NamedTopic, Topology};
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::log_dir::open_log_dir;
use crate::input::manifest::{Manifest, Manifests, PartitionState, read_manifests, write_manifests};
use crate::input::preflight::{check_unused, within_file_limit};
use crate::output::backup::back_up;
use crate::output::console::{Console, Style};
use crate::output::destination::{check_parent_outside_logs, make_private};
use crate::output::shell::CommandLine;
use crate::output::staging::create_empty_directory;
use crate::output::text::{first_few, now_ms};
use crate::parallel::parallel_map;
use crate::process::memory::cap_threads;

/// The threads that open and save the logs. Their number does not depend on the cores, as they mostly wait for syncs.
const IO_THREADS: NonZero<usize> = NonZero::new(8).unwrap();

/// The segment size for users' topics. A segment must hold the largest Fetch response. It should not be much larger,
/// because a smaller segment is deleted sooner and checked faster.
const SEGMENT_BYTES: u32 = 128 << 20;

/// The topic id in the metadata of a cluster that does not report one.
const NO_TOPIC_ID: [u8; 16] = [0; 16];

/// The broker epoch in the clean shutdown file of a directory that no broker has used.
const NO_BROKER_EPOCH: i64 = -1;

/// The most partitions that a message names.
const NAMED_MAX: usize = 5;

pub(super) struct MirrorDirectory {
    manager: LogManager,
    pub(super) manifests: Manifests,
    /// Whether the records that an update removes are backed up. They are not in a temporary mirror.
    pub(super) keeps_removed: bool,
    /// The copy of each partition. The partitions of one topic are in ascending order.
    pub(super) copies: Vec<PartitionCopy>,
}

impl MirrorDirectory {
    /// Locks and recovers an earlier mirror of the same cluster, or creates a mirror. `topology` must have all its
    /// topics.
    pub(super) fn open(path: &Path, topology: &Topology) -> Result<Self, Failure> {
        let mut manifests = read_manifests(path)?;
        check_origin(path, &manifests, topology)?;
        if manifests.is_empty() {
            // Write the manifest before any log, so that an interrupted run can resume.
            create_empty_directory(path)?;
            extend_manifests(path, &mut manifests, topology)?;
        } else {
            check_earlier_mirror(path, &manifests)?;
        }

        // Look for damage before recovery, which would overwrite the evidence of a lost segment.
        let damaged = damaged_partitions(path);
        let options = OpenOptions {
            threads: cap_threads(IO_THREADS),
            config: &log_config,
            may_reset: true,
            now_ms: now_ms(),
            progress: None,
        };
        let locked = LockedDirectory::lock_like_kafka(within_file_limit(FileSystem), path).map_err(
            |error| match error {
                Error::HeldByBroker { .. } => Failure::Input(format!(
                    "another process is writing to {}; stop it, or choose another --out",
                    path.display()
                )),
                error => error.into(),
            },
        )?;
        // A damaged log is copied again, so the record of its segments must not refuse it.
        for partition in &damaged {
            discard_manifest(&FileSystem, &path.join(partition.to_string()))?;
        }
        let (manager, _) = locked.recover_like_kafka(&options)?;

        let mut directory = Self { manager, manifests, keeps_removed: true, copies: Vec::new() };
        directory.add_copies(topology, &damaged)?;
        Ok(directory)
    }

    /// Checks that newer metadata describes the same topics, and adds their new partitions.
    pub(super) fn update(&mut self, topology: &Topology) -> Result<(), Failure> {
        for topic in &topology.named {
            for copy in self.copies.iter_mut().filter(|copy| copy.topic() == topic.name) {
                copy.check_topic_id(topic.id);
            }
        }
        check_origin(self.manager.path(), &self.manifests, topology)?;
        self.add_copies(topology, &[])
    }

    /// Opens or creates the log of each partition that has no copy yet.
    fn add_copies(&mut self, topology: &Topology, damaged: &[TopicPartition]) -> Result<(), Failure> {
        extend_manifests(self.manager.path(), &mut self.manifests, topology)?;
        let mut partitions = Vec::new();
        for topic in topology.all_topics() {
            let open_count = self.copies.iter().filter(|copy| copy.topic() == topic.name).count();
            let topic_id = Some(topic.id).filter(|id| id.0 != NO_TOPIC_ID);
            for state in &self.manifests[&topic.name].partitions[open_count..] {
                partitions.push((TopicPartition::new(&topic.name, state.partition), topic_id, *state));
            }
        }
        if partitions.is_empty() {
            return Ok(());
        }

        let copies = parallel_map(&partitions, cap_threads(IO_THREADS), |(partition, topic_id, state)| {
            let log = self.manager.create(partition, *topic_id, log_config(partition), now_ms())?;
            log.update_high_watermark(log.log_end_offset())?;
            Ok(PartitionCopy::new(log, *topic_id, *state, damaged.contains(partition)))
        });
        self.copies.extend(copies.into_iter().collect::<Result<Vec<_>, Error>>()?);

        // An older release has left its mirrors open to all users. If the directory is another user's, as a mount point may
        // be, closing the partitions protects the records.
        if make_private(self.manager.path()).is_err() {
            self.copies.iter().try_for_each(|copy| make_private(&copy.log.directory()))?;
        }
        Ok(())
    }

    /// Backs up the segments that `select` names for each copy, and tells the user where. The leader may no longer have
    /// their records.
    pub(super) fn back_up(
        &self,
        select: fn(&PartitionCopy) -> Vec<PathBuf>,
        console: &mut Console,
    ) -> Result<(), Failure> {
        let mut partitions = Vec::new();
        let mut names = Vec::new();
        for copy in self.copies.iter().filter(|_| self.keeps_removed) {
            let mut files = select(copy);
            if !files.is_empty() {
                files.push(copy.log.directory().join(PARTITION_METADATA));
                partitions.push((copy.log.directory(), files));
                names.push(copy.log.topic_partition().to_string());
            }
        }
        if partitions.is_empty() {
            return Ok(());
        }

        let backup = back_up(self.manager.path(), &[], &partitions)?;
        let names = first_few(names.into_iter(), NAMED_MAX);
        console.say(
            Style::Warning,
            format!("backup of the records to remove from {names}: {}", backup.display()),
        );
        Ok(())
    }

    /// Whether the saved manifest still marks a finished copy as incomplete.
    pub(super) fn has_unsaved_completion(&self) -> bool {
        self.copies.iter().any(|copy| copy.state.complete && !self.saved_state_of(copy).complete)
    }

    /// The state of a copy as the manifest last recorded it.
    fn saved_state_of(&self, copy: &PartitionCopy) -> PartitionState {
        self.manifests[copy.topic()].partitions[copy.state.partition as usize]
    }

    /// Flushes the logs, then records their progress.
    pub(super) fn save(&mut self, console: &mut Console) -> Result<(), Failure> {
        self.back_up(PartitionCopy::lost_by_trim, console)?;
        self.save_after(|copy| {
            copy.trim()?;
            copy.log.flush(copy.log.log_end_offset())
        })
    }

    /// Saves, and leaves the directory as after a clean shutdown.
    pub(super) fn close(mut self, console: &mut Console) -> Result<(), Failure> {
        self.back_up(PartitionCopy::lost_by_trim, console)?;
        self.save_after(|copy| {
            copy.trim()?;
            copy.log.close()
        })?;
        Ok(self.manager.close(NO_BROKER_EPOCH)?)
    }

    /// Makes each log durable with `flush`, and then writes the manifests.
    fn save_after(
        &mut self,
        flush: impl Fn(&PartitionCopy) -> Result<(), Error> + Sync,
    ) -> Result<(), Failure> {
        parallel_map(&self.copies, cap_threads(IO_THREADS), flush).into_iter().collect::<Result<(), _>>()?;
        // Only this checkpoint keeps the log start offsets, without which a copy is not complete.
        self.manager.checkpoint()?;
        for (topic, manifest) in &mut self.manifests {
            for copy in self.copies.iter().filter(|copy| copy.topic() == topic) {
                manifest.partitions[copy.state.partition as usize] = copy.saved_state();
            }
        }
        write_manifests(self.manager.path(), &self.manifests)
    }
}

/// The settings for a copy. Retention is off, because only the leader's log start offset may delete records.
fn log_config(partition: &TopicPartition) -> LogConfig {
    let default = LogConfig::default();
    let is_internal = Coordinator::of_topic(&partition.topic).is_some();
    LogConfig {
        segment_bytes: if is_internal { default.segment_bytes } else { SEGMENT_BYTES },
        segment_ms: i64::MAX,
        retention_ms: -1,
        retention_bytes: -1,
        file_delete_delay_ms: 0,
        ..default
    }
}

/// Refuses to update a mirror in which that could destroy records without a backup.
fn check_earlier_mirror(path: &Path, manifests: &Manifests) -> Result<(), Failure> {
    check_parent_outside_logs(path, &[])?;
    // The open that follows reports a directory that cannot be read, or that another process holds.
    let Ok(dir) = open_log_dir(path) else { return Ok(()) };
    if dir.is_held() {
        return Ok(());
    }
    if Origin::try_of(&dir)? != Origin::Mirror || dir.has_broker_identity()? {
        return Err(Failure::Input(format!(
            "a server, store or broker has used {}, and an update would erase what it wrote; choose another --out",
            path.display()
        )));
    }
    // Readers are safe, because a mirror replaces its segments instead of changing them.
    check_unused(&Vec::from_iter(dir.partitions().iter().map(|one| &*one.path)), FileUsers::Writers)?;

    // The open would truncate a log at a corrupt batch. That is harmless only above the saved end.
    for partition in dir.partitions() {
        let TopicPartition { topic, partition: number } = &partition.topic_partition;
        let saved = manifests.get(topic).and_then(|manifest| manifest.partitions.get(*number as usize));
        let (Some(saved), Ok(copy)) = (saved, dir.open_log(partition)) else { continue };
        if copy.log.log_end_offset().0 < saved.end_offset
            && truncations(&dir, &copy).any(|(_, is_torn)| !is_torn)
        {
            let recover = CommandLine::new("recover").path(path);
            return Err(Failure::Input(format!(
                "{} has a corrupt batch, and an update would remove the records after it; choose another --out, or first \
                 run `{recover} --in-place --accept-data-loss`, which keeps their bytes",
                partition.path.display()
            )));
        }
    }
    Ok(())
}

fn damaged_partitions(path: &Path) -> Vec<TopicPartition> {
    let Ok(dir) = open_log_dir(path) else { return Vec::new() };
    let damaged = dir.partitions().iter().filter(|partition| dir.check_complete(partition).is_err());
    damaged.map(|partition| partition.topic_partition.clone()).collect()
}

/// Adds the topics and partitions that the manifests lack, marked as incomplete, and saves the manifests if any were
/// added.
fn extend_manifests(path: &Path, manifests: &mut Manifests, topology: &Topology) -> Result<(), Failure> {
    let mut has_changed = false;
    for NamedTopic { name, id, leaders } in topology.all_topics() {
        let manifest = manifests.entry(name).or_insert_with(|| Manifest {
            version: Manifest::VERSION,
            cluster_id: topology.cluster_id.clone(),
            topic_id: id.to_string(),
            partitions: Vec::new(),
            cluster_topic_ids: Default::default(),
        });
        for (leader, partition) in leaders.iter().zip(0..).skip(manifest.partitions.len()) {
            manifest.partitions.push(PartitionState { partition, leader: leader.id, ..Default::default() });
            has_changed = true;
        }
    }
    if has_changed { write_manifests(path, manifests) } else { Ok(()) }
}

/// Refuses to continue a mirror that was made from another cluster, or from an earlier topic of the same name.
fn check_origin(path: &Path, manifests: &Manifests, topology: &Topology) -> Result<(), Failure> {
    let refusal = |name: &str, saved: &dyn Display, found: &dyn Display, cause: &str| {
        Failure::Input(format!(
            "{} was mirrored with {name} {saved}, but the cluster has {found}{cause}; choose another --out",
            path.display()
        ))
    };

    for topic in topology.all_topics() {
        let Some(manifest) = manifests.get(&topic.name) else { continue };
        if manifest.cluster_id != topology.cluster_id {
            return Err(refusal("cluster id", &manifest.cluster_id, &topology.cluster_id, ""));
        }
        // Refuse instead of copying again, because the mirror may have the only copy of the old records.
        if manifest.topic_id != topic.id.to_string() {
            let cause = format!(": {} was deleted and created again", topic.name);
            return Err(refusal("topic id", &manifest.topic_id, &topic.id, &cause));
        }
        // A coordinator's topic must keep its partition count. A new count moves the ids to other partitions, which
        // leaves stale records in their old ones.
        //
        // Any other topic may grow. If it has no topic id, fewer partitions mean that it was created again. If it has
        // one, the id was checked above, so fewer partitions only mean that this broker's metadata lags.
        let saved = manifest.partitions.len();
        let found = topic.leaders.len();
        let is_internal = Coordinator::of_topic(&topic.name).is_some();
        let has_moved_ids = is_internal && found != saved;
        let was_created_again = topic.id.0 == NO_TOPIC_ID && found < saved;
        if has_moved_ids || was_created_again {
            return Err(refusal("partition count", &saved, &found, ""));
        }
    }
    Ok(())
}
