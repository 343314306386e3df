//! Opens the log of a single partition for reading. If the inputs have several replicas of it, the authoritative one is
//! chosen. The log comes with its coverage, which lists the offsets that the input cannot show.

use std::cell::{Cell, RefCell};
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::internals::{DirectoryName, DirectoryState, SegmentFileName, SegmentFileState};
use redrive::io::Storage;
use redrive::log::LogOffsets;
use redrive::log_dir::{Cluster, LogCopy, LogDir, PartitionDir};
use redrive::segment::SegmentFileKind;
use redrive::types::{Offset, TopicPartition};

use super::coverage::{Coverage, Evidence};
use super::inactive::warn_about_former_topic;
use super::paths::{Access, resolve};
use super::segment::storage_for;
use super::values::{parse_partition_number, parse_topic_partition};
use crate::failure::{Failure, io_error};
use crate::input::load::{warn_about_replicas, warn_about_running_broker};
use crate::output::console::Console;
use crate::output::json::{write_field, write_json};

/// The arguments that select a partition.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PartitionArgs {
    /// Log directory, partition or server.properties
    #[arg(value_name = "LOG_DIR")]
    pub(crate) directory: PathBuf,

    /// Partition, such as orders-0; optional if LOG_DIR is the partition
    #[arg(value_name = "TOPIC-N", value_parser = parse_partition)]
    name: Option<TopicPartition>,

    /// Topic; with --partition, replaces TOPIC-N
    #[arg(long, value_name = "NAME", requires = "number", conflicts_with = "name")]
    topic: Option<String>,

    /// Partition number; use with --topic
    #[arg(long = "partition", value_name = "N", requires = "topic", conflicts_with = "name")]
    #[arg(value_parser = parse_partition_number)]
    number: Option<i32>,
}

impl PartitionArgs {
    /// The topic, if no partition of it is named.
    pub(crate) fn whole_topic(&self) -> Option<&str> {
        self.topic.as_deref().filter(|_| self.number.is_none())
    }

    /// The partition that the user has named, in either form.
    pub(crate) fn partition(&self) -> Option<TopicPartition> {
        let as_in_kafka =
            self.topic.as_ref().zip(self.number).map(|(topic, number)| TopicPartition::new(topic, number));
        as_in_kafka.or_else(|| self.name.clone())
    }
}

fn parse_partition(text: &str) -> Result<TopicPartition, String> {
    let advice = || "write it like orders-0, or name a topic with --topic".to_owned();
    let (topic, number) = parse_topic_partition(text.trim_start_matches("./")).map_err(|_| advice())?;
    DirectoryName::parse(&format!("{topic}-{number}"))
        .filter(|name| name.state == DirectoryState::Live)
        .map(|name| name.topic_partition)
        .ok_or_else(advice)
}

/// Opens a log directory. A partition directory is a usage error.
pub(crate) fn open_root(storage: Arc<dyn Storage>, directory: &Path) -> Result<LogDir, Failure> {
    let resolved = storage.resolve(directory).map_err(io_error("open", directory))?;
    let found = LogDir::open(storage, directory)?;
    if found.root() == resolved {
        return Ok(found);
    }
    let directory = directory.display();
    Err(Failure::Usage(format!(
        "{directory} is the directory of one partition; pass the log directory that contains it"
    )))
}

/// A partition's log that is open for reading.
#[derive(Debug)]
pub(crate) struct OpenPartition {
    /// The log. Its files are never modified.
    pub(crate) copy: LogCopy,
    /// A running broker holds the directory.
    pub(crate) is_moving: bool,
}

/// The directories that a `LOG_DIR` argument stands for.
pub(crate) struct Inputs {
    pub(crate) dirs: Vec<LogDir>,
    /// Whether the argument is one partition, and not a log directory.
    is_partition: bool,
    /// Builds the coverage of each partition, and caches the files that it reads for that.
    evidence: RefCell<Evidence>,
    has_warned_about_broker: Cell<bool>,
}

impl Inputs {
    /// Opens the directories. `wanted` is the partition that the user wants. If `argument` is a segment file outside a
    /// partition directory, that segment is read under this name.
    pub(crate) fn open(
        argument: &Path,
        wanted: &TopicPartition,
        console: &mut Console,
    ) -> Result<Self, Failure> {
        let paths = resolve(&[argument.to_owned()], Access::Records, console)?;
        let (storage, paths) = storage_for(&paths, wanted, console)?;
        let dirs = paths.iter().map(|path| LogDir::open(Arc::clone(&storage), path));
        let dirs = dirs.collect::<Result<Vec<_>, _>>()?;
        warn_about_former_topic(&dirs, &wanted.topic, console);

        // For a partition directory, the root of the opened directory is its parent, and not the path itself.
        let is_partition = storage.resolve(&paths[0]).is_ok_and(|path| path != dirs[0].root());
        Ok(Self {
            evidence: RefCell::new(Evidence::of_views(&dirs)),
            dirs,
            is_partition,
            has_warned_about_broker: Cell::new(false),
        })
    }

    pub(crate) fn cluster(&self) -> Result<Cluster<'_>, Error> {
        Cluster::new(&self.dirs)
    }

    /// Opens the log of the authoritative replica in the [`cluster`](Self::cluster), and returns it with its coverage, which
    /// the caller reports.
    pub(crate) fn open_in(
        &self,
        cluster: &Cluster<'_>,
        name: &TopicPartition,
        console: &mut Console,
    ) -> Result<(OpenPartition, Coverage), Failure> {
        let replica = cluster.authoritative(name).map_err(Failure::of_log)?;
        warn_about_replicas(&replica.notices, console);
        let dir = replica.dir;
        if dir.is_held() && !self.has_warned_about_broker.get() {
            self.has_warned_about_broker.set(true);
            warn_about_running_broker(console);
        }
        let copy = dir.open_log(replica.partition).map_err(Failure::of_log)?;
        let coverage = self.evidence.borrow_mut().of_log(dir, replica.partition, &copy);
        Ok((OpenPartition { copy, is_moving: dir.is_held() }, coverage))
    }
}

impl PartitionArgs {
    /// Opens the log of the authoritative replica, and returns it with its coverage, which the caller reports.
    ///
    /// # Errors
    /// [`Failure::Usage`] if no partition is specified, [`Failure::Damaged`] if a broker could not open the log,
    /// and [`Failure::Input`] or [`Failure::Engine`] if it is missing or unreadable.
    pub(crate) fn open(&self, console: &mut Console) -> Result<(OpenPartition, Coverage), Failure> {
        let (inputs, name) = self.open_inputs(console)?;
        inputs.open_in(&inputs.cluster()?, &name, console)
    }

    /// Opens the directories, and returns them with the partition that the arguments select.
    pub(crate) fn open_inputs(&self, console: &mut Console) -> Result<(Inputs, TopicPartition), Failure> {
        // A segment file outside a partition directory needs some name, even if the user has given none.
        let wanted = self.partition().unwrap_or_else(|| TopicPartition::new("segment", 0));
        let inputs = Inputs::open(&self.directory, &wanted, console)?;
        let name = match (self.partition(), &inputs.cluster()?.partitions().collect::<Vec<_>>()[..]) {
            (Some(name), _) => name,
            (None, &[only]) if inputs.is_partition => only.clone(),
            (None, _) => return Err(self.unspecified()),
        };
        Ok((inputs, name))
    }

    fn unspecified(&self) -> Failure {
        Failure::Usage(format!("specify a partition of {}, such as orders-0", self.directory.display()))
    }

    /// Finds the partition in an opened directory.
    ///
    /// # Errors
    /// [`Failure::Usage`] if no partition is specified, and [`Failure::Engine`] if it does not exist.
    pub(crate) fn find<'d>(&self, dir: &'d LogDir) -> Result<&'d PartitionDir, Failure> {
        match (&self.partition(), dir.partitions()) {
            (Some(wanted), all) => {
                all.iter().find(|partition| partition.topic_partition == *wanted).ok_or_else(|| {
                    let TopicPartition { topic, partition } = wanted.clone();
                    let paths = vec![self.directory.clone()];
                    Error::NoPartitions { topic, partitions: vec![partition], paths }.into()
                })
            }
            // The argument is the partition directory, and the log directory is its parent.
            (None, [only]) if fs::canonicalize(&self.directory).is_ok_and(|given| given != dir.root()) => {
                Ok(only)
            }
            (None, _) => Err(self.unspecified()),
        }
    }
}

impl OpenPartition {
    /// Describes the log's offsets. The whole log counts as replicated; the checkpointed high watermark, which
    /// can be a few seconds older, is added if it differs.
    pub(crate) fn offsets(&self) -> String {
        let LogOffsets { log_start_offset, last_stable_offset, high_watermark, log_end_offset } =
            self.copy.log.offsets();
        let checkpoint = match self.copy.checkpointed_high_watermark {
            Some(offset) if offset != high_watermark => format!(" ({offset} by the checkpoint)"),
            _ => String::new(),
        };
        format!(
            "log start offset {log_start_offset}, high watermark {high_watermark}{checkpoint}, \
             last stable offset {last_stable_offset}, log end offset {log_end_offset}"
        )
    }

    /// Starts a JSON object with the partition and its offsets.
    ///
    /// # Errors
    /// The writer's error.
    pub(crate) fn write_head(&self, out: &mut dyn Write) -> io::Result<()> {
        let TopicPartition { topic, partition } = self.copy.log.topic_partition();
        let offsets = self.copy.log.offsets();
        out.write_all(b"{\"topic\":")?;
        write_json(out, topic)?;
        write_field(out, "partition", partition)?;
        write_field(out, "moving", &self.is_moving)?;
        write_field(out, "logStartOffset", &offsets.log_start_offset.0)?;
        write_field(out, "lastStableOffset", &offsets.last_stable_offset.0)?;
        write_field(out, "highWatermark", &offsets.high_watermark.0)?;
        write_field(
            out,
            "checkpointedHighWatermark",
            &self.copy.checkpointed_high_watermark.map(|offset| offset.0),
        )?;
        write_field(out, "logEndOffset", &offsets.log_end_offset.0)
    }
}

/// Returns the path of one of a segment's files.
pub(crate) fn segment_path(dir: &Path, base_offset: Offset, kind: SegmentFileKind) -> PathBuf {
    let name = SegmentFileName { offset: base_offset, kind, state: SegmentFileState::Live };
    dir.join(name.to_string())
}

/// The failure for a selection that matches no partition.
pub(crate) fn nothing_checked(what: &str, topic: Option<&str>, numbers: &[i32]) -> Failure {
    let numbers = crate::output::row::ranges(&numbers.iter().copied().collect());
    let what = format!("{what} {numbers}");
    let topic = topic.map_or_else(String::new, |topic| format!(" of topic {topic:?}"));
    Failure::Input(format!(
        "nothing was checked: the inputs have no {}{topic}; check the paths, --topic and --partition",
        what.trim_end()
    ))
}
