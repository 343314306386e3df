//! Changes to one file or directory of a [real](Node::real) node.
//!
//! A mutation's name is the key of Kafka's recorded answer, so a change in the random draws needs a new recording.

use std::collections::BTreeSet;
use std::fs;

use redrive_tests::corpus;
use redrive_tests::logs::{Codec, Rng};

use super::node::{Change, GROUPS, METADATA_LOG, Node, id, metadata_batch, snapshot};
use super::records::{commit, messages};
use super::workload::PARTITIONS;

/// The two nodes of the fixture: the one that is mutated, and the one from which foreign files come.
const OWN_NODE: &str = "node";
const OTHER_NODE: &str = "other";
const SEED: u64 = 1;
/// The number of mutations that are drawn for files in `orders`.
const PARTITION_MUTATIONS: usize = 264;
const QUORUM_STATE: &str = "disk1/__cluster_metadata-0/quorum-state";
/// The directory of a stray or deleted replica, without its suffix.
const INACTIVE: &str = "disk1/orders-77.5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a5a";

/// The ends of the names of each kind of file in a partition.
const PARTITION_FILES: [&str; 7] = [
    ".log",
    ".index",
    ".timeindex",
    ".txnindex",
    ".snapshot",
    "partition.metadata",
    "leader-epoch-checkpoint",
];
/// The first kinds in [`PARTITION_FILES`], of which a partition has several files.
const SEGMENT_FILE_KINDS: usize = 5;

pub(super) struct Mutation {
    pub(super) name: String,
    /// The partition of `orders`, if nothing else is changed.
    pub(super) partition: Option<i32>,
    pub(super) apply: Box<dyn Fn(&Node)>,
}

#[derive(Clone, Copy)]
enum Damage {
    Missing,
    Empty,
    Truncated,
    Zeroed,
    /// Copied to the path that [`duplicate_of`] gives.
    Duplicated,
    /// Replaced by a file of [`OTHER_NODE`].
    Swapped,
}

const DAMAGE: [Damage; 6] =
    [Damage::Missing, Damage::Empty, Damage::Truncated, Damage::Zeroed, Damage::Duplicated, Damage::Swapped];

/// Valid files whose contents or places Kafka may reject.
const NAMED_CHANGES: [(&str, Change); 23] = [
    ("the metadata log is on both disks", |node| node.copy_dir(METADATA_LOG, "disk2/__cluster_metadata-0")),
    ("a partition is on both disks", |node| {
        let partition = directory("orders-0");
        node.copy_dir(&partition, &on_other_disk(&partition));
    }),
    ("a directory id is reserved", |node| {
        node.write(
            "disk2/meta.properties",
            with_setting(node, "disk2/meta.properties", "directory.id=AAAAAAAAAAAAAAAAAAAAAQ"),
        );
    }),
    ("a disk has another node id", |node| node.replace("disk2/meta.properties", "node.id=1", "node.id=2")),
    ("a disk has another cluster id", |node| {
        let setting = format!("cluster.id={}", id("other"));
        node.write("disk2/meta.properties", with_setting(node, "disk2/meta.properties", &setting));
    }),
    ("the metadata log has a topic's id", |node| {
        node.write(&format!("{METADATA_LOG}/partition.metadata"), node.read(&last("orders-0", ".metadata")));
    }),
    ("the quorum state has version 2", |node| node.replace(QUORUM_STATE, r#"version":0"#, r#"version":2"#)),
    ("the quorum state has no leader epoch", |node| node.replace(QUORUM_STATE, "leaderEpoch", "other")),
    ("the quorum state has an old epoch", |node| node.replace(QUORUM_STATE, r#"Epoch":2"#, r#"Epoch":1"#)),
    ("all metadata snapshots are missing", |node| {
        files(OWN_NODE, METADATA_LOG, ".checkpoint")
            .iter()
            .for_each(|file| fs::remove_file(node.path(file)).unwrap());
    }),
    ("an older snapshot is corrupt", |node| {
        node.write(&format!("{METADATA_LOG}/00000000000000000001-0000000001.checkpoint"), "corrupt");
    }),
    ("the snapshot has no header", |node| {
        let file = last(METADATA_LOG, ".checkpoint");
        let bytes = node.read(&file);
        // The header is the first batch. Its length follows its offset, and counts neither field.
        let header = 12 + u32::from_be_bytes(bytes[8..12].try_into().unwrap());
        node.write(&file, &bytes[header as usize..]);
    }),
    ("a record in the snapshot is not metadata", |node| {
        node.write(&last(METADATA_LOG, ".checkpoint"), snapshot(&[b"text".to_vec()]));
    }),
    ("a record in the metadata log is not metadata", |node| {
        let file = last(METADATA_LOG, ".log");
        node.write(&file, metadata_batch(base_offset(&file).unwrap(), 0, None, b"text"));
    }),
    ("an older release's bootstrap.checkpoint is intact", |node| write_bootstrap(node, usize::MAX)),
    ("an older release's bootstrap.checkpoint is empty", |node| write_bootstrap(node, 0)),
    ("an older release's bootstrap.checkpoint is truncated", |node| write_bootstrap(node, 120)),
    ("a stray replica is intact", |node| node.copy_dir(&directory("orders-0"), &format!("{INACTIVE}-stray"))),
    ("a stray replica has malformed leader epochs", |node| write_malformed_replica(node, "stray")),
    ("a deleted replica has malformed leader epochs", |node| write_malformed_replica(node, "delete")),
    ("a commit is in message format 0 with gzip", |node| write_old_commits(node, GROUPS[0], 0, Codec::Gzip)),
    ("a commit is in message format 1 with snappy", |node| {
        write_old_commits(node, GROUPS[0], 1, Codec::Snappy)
    }),
    ("a group is in the wrong partition", |node| write_old_commits(node, GROUPS[1], 1, Codec::Gzip)),
];

/// The text of a properties file with one setting replaced.
fn with_setting(node: &Node, file: &str, setting: &str) -> Vec<u8> {
    // The last occurrence of a key takes effect.
    [&node.read(file), setting.as_bytes()].concat()
}

fn write_bootstrap(node: &Node, bytes_max: usize) {
    let mut bytes = Node::healthy().read("disk1/bootstrap.checkpoint");
    bytes.truncate(bytes_max);
    node.write("disk1/bootstrap.checkpoint", bytes);
}

fn write_malformed_replica(node: &Node, suffix: &str) {
    node.copy_dir(&directory("orders-0"), &format!("{INACTIVE}-{suffix}"));
    node.write(&format!("{INACTIVE}-{suffix}/leader-epoch-checkpoint"), "0\n1\nmalformed\n");
}

/// Replaces the two commits of `__consumer_offsets-0`, and has the broker rebuild the indexes and snapshots.
fn write_old_commits(node: &Node, (group, offset): (&str, i64), magic: u8, codec: Codec) {
    let commits = [commit(group, 0, 1), commit(group, 0, offset)];
    node.write(&last("__consumer_offsets-0", ".log"), messages(magic, codec, &commits));
    for suffix in ["index", ".snapshot"] {
        for file in files(OWN_NODE, "__consumer_offsets-0", suffix) {
            fs::remove_file(node.path(&file)).unwrap();
        }
    }
}

/// The path of a partition, on whichever disk the broker put it. Any other path stays as it is.
pub(super) fn directory(name: &str) -> String {
    directory_in(OWN_NODE, name)
}

fn directory_in(node: &str, name: &str) -> String {
    let mut paths = ["disk1", "disk2"].into_iter().map(|disk| format!("{disk}/{name}"));
    paths.find(|path| corpus::nodes().join(node).join(path).exists()).unwrap_or_else(|| name.to_owned())
}

fn on_other_disk(path: &str) -> String {
    path.strip_prefix("disk1")
        .map_or_else(|| path.replacen("disk2", "disk1", 1), |rest| format!("disk2{rest}"))
}

/// The paths of one kind of file in a directory, in order.
fn files(node: &str, directory: &str, suffix: &str) -> Vec<String> {
    let directory = directory_in(node, directory);
    let entries = fs::read_dir(corpus::nodes().join(node).join(&directory)).unwrap();
    let paths = entries.map(|entry| format!("{directory}/{}", entry.unwrap().file_name().display()));
    BTreeSet::from_iter(paths.filter(|path| path.ends_with(suffix))).into_iter().collect()
}

fn last(directory: &str, suffix: &str) -> String {
    files(OWN_NODE, directory, suffix).pop().unwrap_or_else(|| panic!("{directory} has no {suffix}"))
}

/// The offset with which a file's name begins.
fn base_offset(path: &str) -> Option<i64> {
    path.rsplit('/').next()?.get(..20)?.parse().ok()
}

/// Where a stray copy of a file ends up: at the next offset, on the other disk, or next to the original.
fn duplicate_of(file: &str) -> String {
    match base_offset(file) {
        Some(offset) => file.replacen(&format!("{offset:020}"), &format!("{:020}", offset + 1), 1),
        None if file.matches('/').count() == 1 => on_other_disk(file),
        None => format!("{file}.bak"),
    }
}

/// Damages one of the files of a kind. `None` if that would change nothing.
fn draw(
    rng: &mut Rng,
    directory: &str,
    suffix: &str,
    damage: Damage,
    partition: Option<i32>,
) -> Option<Mutation> {
    let all = files(OWN_NODE, directory, suffix);
    // A broker reads only the latest snapshot. `older_snapshots` changes the others.
    let needs_latest = [".snapshot", ".checkpoint"].contains(&suffix)
        && matches!(damage, Damage::Swapped | Damage::Duplicated);
    let file =
        if needs_latest || partition.is_none() { last(directory, suffix) } else { rng.pick(&all).clone() };

    let mut bytes = fs::read(corpus::nodes().join(OWN_NODE).join(&file)).unwrap();
    let position = 1 + rng.below(bytes.len().max(2) as u64 - 1) as usize;
    let mut target = file.clone();
    let change = match damage {
        Damage::Missing => "is missing".to_owned(),
        Damage::Empty => {
            bytes.clear();
            "is empty".to_owned()
        }
        Damage::Truncated => {
            bytes.truncate(position);
            format!("is truncated to {position} bytes")
        }
        Damage::Zeroed => {
            let from = *rng.pick(&[0, position]);
            bytes.iter_mut().skip(from).for_each(|byte| *byte = 0);
            format!("is zeroed from byte {from}")
        }
        Damage::Duplicated => {
            target = duplicate_of(&file);
            format!("is copied to {}", target.strip_prefix(&self::directory(directory)).unwrap_or(&target))
        }
        Damage::Swapped => {
            let other = files(OTHER_NODE, directory, suffix).pop().unwrap();
            bytes = fs::read(corpus::nodes().join(OTHER_NODE).join(other)).unwrap();
            "is another node's".to_owned()
        }
    };

    let original = fs::read(corpus::nodes().join(OWN_NODE).join(&target));
    if !matches!(damage, Damage::Missing) && original.is_ok_and(|original| original == bytes) {
        return None;
    }

    let apply = move |node: &Node| match damage {
        Damage::Missing => fs::remove_file(node.path(&target)).unwrap(),
        _ => node.write(&target, &bytes),
    };
    Some(Mutation { name: format!("{file} {change}"), partition, apply: Box::new(apply) })
}

/// Replaces the first producer snapshot of some partitions with another node's, or copies it to the next offset.
fn older_snapshots() -> impl Iterator<Item = Mutation> {
    (0..PARTITIONS).map(|partition| {
        let directory = format!("orders-{partition}");
        let file = files(OWN_NODE, &directory, ".snapshot").swap_remove(0);
        let (change, source, target) = if partition % 2 == 0 {
            let other = files(OTHER_NODE, &directory, ".snapshot").pop().unwrap();
            ("is another node's latest", corpus::nodes().join(OTHER_NODE).join(other), file.clone())
        } else {
            ("is copied to the next offset", corpus::nodes().join(OWN_NODE).join(&file), duplicate_of(&file))
        };
        let apply = move |node: &Node| node.write(&target, fs::read(&source).unwrap());
        Mutation { name: format!("{file} {change}"), partition: Some(partition), apply: Box::new(apply) }
    })
}

/// Every kind of damage to every kind of file, at places that the seed chooses.
pub(super) fn all() -> Vec<Mutation> {
    let mut rng = Rng::new(SEED);
    let named = |(name, change): (&str, Change)| Mutation {
        name: name.to_owned(),
        partition: None,
        apply: Box::new(change),
    };
    let mut all = Vec::from(NAMED_CHANGES.map(named));

    let node_files = [
        ("disk2", "meta.properties"),
        ("disk2", ".kafka_cleanshutdown"),
        ("disk2", "recovery-point-offset-checkpoint"),
        ("disk2", "replication-offset-checkpoint"),
        ("disk2", "log-start-offset-checkpoint"),
        ("disk2", "cleaner-offset-checkpoint"),
        (METADATA_LOG, ".checkpoint"),
        (METADATA_LOG, ".log"),
        (METADATA_LOG, "quorum-state"),
        (METADATA_LOG, "partition.metadata"),
        (METADATA_LOG, "leader-epoch-checkpoint"),
        ("__consumer_offsets-1", ".log"),
        ("__transaction_state-0", ".log"),
    ];
    for (directory, suffix) in node_files {
        all.extend(DAMAGE.into_iter().filter_map(|damage| draw(&mut rng, directory, suffix, damage, None)));
    }

    for number in 0..PARTITION_MUTATIONS {
        let partition = number as i32 % PARTITIONS;
        // Each kind of file first gets each kind of damage. The remaining mutations are drawn.
        let (suffix, damage) = match PARTITION_FILES.get(number / DAMAGE.len()) {
            Some(suffix) => (suffix, DAMAGE[number % DAMAGE.len()]),
            None => (rng.pick(&PARTITION_FILES[..SEGMENT_FILE_KINDS]), *rng.pick(&DAMAGE)),
        };
        all.extend(draw(&mut rng, &format!("orders-{partition}"), suffix, damage, Some(partition)));
    }
    all.extend(older_snapshots());

    // Two draws can give the same mutation.
    let mut names = BTreeSet::new();
    all.retain(|mutation| names.insert(mutation.name.clone()));
    all
}
