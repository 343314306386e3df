//! The log of one partition, for the commands that look at one.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redrive::Error;
use redrive::batch::FrameFault;
use redrive::io::Storage;
use redrive::log::{LogOffsets, LogRecovery, SegmentRecovery};
use redrive::log_dir::{DirectoryName, DirectoryState, LogCopy, LogDir, PartitionDir};
use redrive::segment::{Cut, CutReason, SegmentFileKind, SegmentFileName, SegmentFileState};
use redrive::types::{Offset, TopicPartition};

use super::paths::{Access, resolve_one};
use super::segment::storage_for;
use super::values::parse_topic_partition;
use crate::failure::Failure;
use crate::input::load::end_on_lost_pages;
use crate::output::console::{Console, Style};
use crate::output::json::write_json;
use crate::output::text::counted;

/// Which partition, and where it lies.
#[derive(Clone, Debug, clap::Args)]
pub struct PartitionArgs {
    /// Log directory of a broker (an entry of log.dirs), or the partition's folder in it
    #[arg(value_name = "LOG_DIR")]
    pub directory: PathBuf,

    /// The partition, as topic-number; need not be said where LOG_DIR is its folder
    #[arg(value_name = "TOPIC-N", value_parser = parse_partition)]
    pub partition: Option<TopicPartition>,
}

/// The partition as Kafka's tools name it.
#[derive(Debug, clap::Args)]
pub(crate) struct PartitionFlags {
    /// Topic; with --partition, replaces TOPIC-N
    #[arg(long, value_name = "NAME", requires = "number", conflicts_with = "partition")]
    topic: Option<String>,

    /// Partition number; use with --topic
    #[arg(long = "partition", value_name = "N", requires = "topic", conflicts_with = "partition")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    number: Option<i32>,
}

impl PartitionFlags {
    pub(crate) fn apply(self, args: &mut PartitionArgs) {
        if let (Some(topic), Some(number)) = (self.topic, self.number) {
            args.partition = Some(TopicPartition::new(topic, number));
        }
    }
}

fn parse_partition(text: &str) -> Result<TopicPartition, String> {
    let (topic, number) = parse_topic_partition(text.trim_start_matches("./"))?;
    DirectoryName::parse(&format!("{topic}-{number}"))
        .filter(|name| name.state == DirectoryState::Live)
        .map(|name| name.topic_partition)
        .ok_or_else(|| "write it like orders-0".to_owned())
}

/// Opens a log directory, and not the folder of one partition.
///
/// # Errors
/// [`Failure::Usage`] for such a folder; [`Failure::Engine`]
pub(crate) fn open_root(storage: Arc<dyn Storage>, directory: &Path) -> Result<LogDir, Failure> {
    let resolved = storage.resolve(directory).map_err(|source| Error::Io {
        operation: "open",
        path: directory.to_path_buf(),
        source,
    })?;
    let found = LogDir::open(storage, directory)?;
    if found.root() == resolved {
        return Ok(found);
    }
    let directory = directory.display();
    Err(Failure::Usage(format!(
        "{directory} is the folder of one partition: give the log directory that it lies in"
    )))
}

/// A partition's log that is open for reading.
#[derive(Debug)]
pub struct OpenPartition {
    /// The log; its files stay as they are.
    pub copy: LogCopy,
    /// A running broker holds the directory.
    pub is_moving: bool,
}

impl PartitionArgs {
    /// Opens the log, and says on standard error what makes it less than the whole truth.
    ///
    /// # Errors
    /// [`Failure::Usage`] where it is not said which partition; [`Failure::Damaged`] for a log that no broker would start
    /// with; [`Failure::Engine`] for what cannot be read or is not there.
    pub fn open(&self, console: &mut Console) -> Result<OpenPartition, Failure> {
        let path = resolve_one(&self.directory, Access::Records, console)?;
        let name = self.partition.clone().unwrap_or_else(|| TopicPartition::new("segment", 0));
        let (storage, paths) = storage_for(&[path], &name, console)?;
        let dir = LogDir::open(storage, &paths[0])?;
        let partition = self.find(&dir)?;
        if dir.is_held() {
            end_on_lost_pages(console)?;
        }
        let copy = dir.open_log(partition).map_err(Failure::of_log)?;
        Ok(OpenPartition { copy, is_moving: dir.is_held() })
    }

    /// The partition's folder in a directory that was opened.
    ///
    /// # Errors
    /// [`Failure::Usage`] where it is not said which partition; [`Failure::Engine`] for one that is not there.
    pub fn find<'d>(&self, dir: &'d LogDir) -> Result<&'d PartitionDir, Failure> {
        match (&self.partition, dir.partitions()) {
            (Some(wanted), all) => {
                all.iter().find(|partition| partition.topic_partition == *wanted).ok_or_else(|| {
                    let TopicPartition { topic, partition } = wanted.clone();
                    let paths = vec![self.directory.clone()];
                    Error::NoPartitions { topic, partitions: vec![partition], paths }.into()
                })
            }
            // The root is then the folder above.
            (None, [only]) if fs::canonicalize(&self.directory).is_ok_and(|given| given != dir.root()) => {
                Ok(only)
            }
            (None, _) => {
                let directory = self.directory.display();
                Err(Failure::Usage(format!("say which partition of {directory}, like orders-0")))
            }
        }
    }
}

impl OpenPartition {
    /// The offsets that bound it, in words. As far as the files know all of it is replicated; what was known of that a few
    /// seconds before the end is said where it is less.
    pub fn offsets(&self) -> String {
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

    /// Begins a JSON object with the partition and its offsets.
    ///
    /// # Errors
    /// What the writer says.
    pub fn write_head(&self, out: &mut dyn Write) -> io::Result<()> {
        let TopicPartition { topic, partition } = self.copy.log.topic_partition();
        let offsets = self.copy.log.offsets();
        out.write_all(b"{\"topic\":")?;
        write_json(out, topic)?;
        write!(
            out,
            ",\"partition\":{partition},\"moving\":{},\"logStartOffset\":{},\"lastStableOffset\":{},\
             \"highWatermark\":{},\"checkpointedHighWatermark\":",
            self.is_moving, offsets.log_start_offset, offsets.last_stable_offset, offsets.high_watermark
        )?;
        write_json(out, &self.copy.checkpointed_high_watermark.map(|offset| offset.0))?;
        write!(out, ",\"logEndOffset\":{}", offsets.log_end_offset)
    }

    /// Says what of the log is left out because a broker's start would cut it; whether that is damage, and not only the
    /// torn append that a crash leaves or the end of what a running broker has written.
    pub fn tell_cuts(&self, console: &mut Console) -> bool {
        let cuts = cuts(&self.copy);
        for cut in cuts.iter().filter(|cut| !(cut.is_torn && self.is_moving)) {
            console.say(if cut.is_torn { Style::Warning } else { Style::Bad }, &cut.sentence);
        }
        cuts.iter().any(|cut| !cut.is_torn)
    }
}

/// A part of a log that is left out because a broker's start would cut it.
#[derive(Clone, Debug)]
pub struct LeftOut {
    /// Where, why, and how much.
    pub sentence: String,
    /// Whether nothing is wrong there but an append that was never finished.
    pub is_torn: bool,
}

/// What is left out of a log.
pub fn cuts(copy: &LogCopy) -> Vec<LeftOut> {
    let LogRecovery { segments, dropped, .. } = &copy.recovery;
    let folder = copy.log.directory();
    let snapshot = copy.log.snapshot();
    let left_out = |segment: &SegmentRecovery| {
        let cut = segment.cut.as_ref()?;
        let path = segment_path(&folder, segment.base_offset, SegmentFileKind::Log);
        let left = snapshot.segments().iter().find(|left| left.base_offset() == segment.base_offset);
        let end = left.and_then(|left| left.next_offset().ok()).unwrap_or(segment.base_offset);
        let behind = match dropped.len() {
            0 => String::new(),
            later => format!(" and {}", counted(later as u64, "later segment")),
        };
        let sentence = format!(
            "{} at offset {end}, byte {}: {}; a broker's start would cut the last {} bytes of this segment{behind}, and \
             so they are left out",
            path.display(),
            cut.position,
            cut.reason,
            cut.bytes,
        );
        Some(LeftOut { sentence, is_torn: is_torn(cut) && dropped.is_empty() && !segment.leaves_gap })
    };
    segments.iter().filter_map(left_out).collect()
}

/// Whether nothing is wrong with what was cut but that it was never written to its end.
fn is_torn(cut: &Cut) -> bool {
    matches!(
        cut.reason,
        CutReason::Frame(FrameFault::Incomplete { .. } | FrameFault::Length { length: 0, .. })
    )
}

/// A file of a segment.
pub fn segment_path(folder: &Path, base_offset: Offset, kind: SegmentFileKind) -> PathBuf {
    let name = SegmentFileName { offset: base_offset, kind, state: SegmentFileState::Live };
    folder.join(name.to_string())
}
