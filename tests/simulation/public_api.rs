//! Keeps the simulation complete: every public method of the `store` module is called by it, or excused here.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use redrive_tests::files::files_below;

/// The methods that the simulation calls, by type.
const SIMULATED: [(&str, &str); 20] = [
    (
        "Store",
        "options topic create_topic get_topic topic_by_id topics delete_topic producer producer_async properties broker \
         metrics sync check failed close backup position wait_any wait_any_async release_reserve \
         restore_reserve remove_deleted",
    ),
    (
        "StoreOptions",
        "open set durability keep_open_transactions replicated read_only adopt on_append storage \
         producer_ids markers verifications",
    ),
    (
        "Topic",
        "name id partition_count config offsets offset_for_time partition read_committed wait wait_async compact \
         delete_records append append_record append_async append_record_async table table_with partition_for",
    ),
    ("Table", "get record len is_empty iter snapshot snapshot_all checkpoint stats"),
    ("TopicSnapshot", "get record len is_empty iter"),
    ("TableOptions", "memory_bytes_max cache_bytes threads checkpoints"),
    ("PartitionSnapshot", "offset get record len is_empty iter"),
    ("TopicConfig", "partitions id set properties consumer_offsets"),
    ("Records", "removed next_offset"),
    ("Record", "offset timestamp key value headers"),
    ("Producer", "begin transact transact_async"),
    (
        "Transaction",
        "send delete send_record set_position commit commit_with_offsets commit_async commit_with_offsets_async abort \
         get put remove expect_no_records_from",
    ),
    ("CommittedOffsets", "get"),
    (
        "Broker",
        "with_principal partition partitions init_producer_id add_partitions verify_partitions end_transaction \
         describe_transaction list_transactions append write_markers commit_offsets fetch_offsets \
         wait_for_stable_offsets add_offsets verify_offsets delete_topic_offsets group_partition group_partitions \
         are_offsets_loaded produce add_partitions_to_txn list_offsets leader_partition check_offset_commit \
         hide_stale_offsets find_group_coordinator verify_transaction fetch_for_follower",
    ),
    (
        "Partition",
        "topic_partition leader_epoch offsets log fetch wait_for append become_leader become_follower \
         set_high_watermark append_as_follower truncate_to reset next_fetch apply_fetch",
    ),
    ("FollowerFetch", "new"),
    ("FetchedPartition", "new"),
    ("VerificationRequest", "new"),
    ("VerificationResponse", "answer"),
    (
        "GroupPartition",
        "partition acknowledged group groups fetch commit store_group delete_group delete_offsets expire",
    ),
];

/// The other methods, with the reason.
const EXCEPTIONS: [(&str, &str); 11] = [
    ("Broker::fetch", "it only reads, through `Partition::fetch`; the server's tests compare it with Kafka"),
    (
        "Broker::is_internal Partition::check_delete_records Partition::epoch_end Store::suspected_losses",
        "they use no file and change nothing",
    ),
    ("SalvageReport::has_loss SalvagedLog::has_loss", "they only read a report"),
    ("Store::open Store::position_async", "`StoreOptions::open` and `Store::position` run the same code"),
    ("StoreOptions::accept_data_loss", "it gives up the invariants; the journal's tests cover it"),
    (
        "StoreOptions::authorizer StoreOptions::observer",
        "they replace a part of the store with the caller's code",
    ),
    ("StoreOptions::durable_ends", "it only makes an open refuse damage; the server's tests cover it"),
    ("Store::end_recovery", "every open calls it, and only a real file's lock notices"),
    ("StoreOptions::clock", "the system clock itself is simulated"),
    (
        "Broker::coordinator Broker::transaction_version Broker::max_hold GroupPartition::is_current \
         GroupPartition::offset_bytes",
        "they return a field",
    ),
    ("TopicConfig::compacted TopicConfig::validate TopicConfig::without_id", "they are pure functions"),
];

/// Types whose methods use no store.
const PLAIN_DATA: [&str; 3] = ["StoreError", "Metrics", "ExpiredTombstones"];

fn sources(directory: &Path) -> Vec<(PathBuf, String)> {
    let read = |path: PathBuf| (path.clone(), fs::read_to_string(path).expect("a source file"));
    files_below(directory).into_iter().map(read).collect()
}

/// Returns `Type::method` for each public method in formatted source code.
fn public_methods(source: &str) -> Vec<String> {
    let identifier =
        |text: &str| String::from_iter(text.chars().take_while(|c| c.is_alphanumeric() || *c == '_'));
    let mut owner = String::new();
    let mut methods = Vec::new();
    for line in source.lines() {
        if line.starts_with("impl") {
            owner = identifier(line.split(' ').nth(1).unwrap_or_default());
        } else if let Some(declaration) = line.strip_prefix("    pub ")
            && let Some((_, name)) = declaration.split_once("fn ")
            && !PLAIN_DATA.contains(&owner.as_str())
        {
            methods.push(format!("{owner}::{}", identifier(name)));
        }
    }
    methods
}

#[test]
fn every_public_method_is_simulated_or_has_a_reason_not_to_be() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    let simulation = sources(directory);
    let mut listed = BTreeSet::new();
    for (owner, methods) in SIMULATED {
        for method in methods.split(' ') {
            let calls = [format!(".{method}("), format!("{owner}::{method}(")];
            let is_called = simulation.iter().any(|(_, text)| calls.iter().any(|call| text.contains(call)));
            assert!(is_called, "the simulation does not call {owner}::{method}");
            listed.insert(format!("{owner}::{method}"));
        }
    }
    listed.extend(EXCEPTIONS.iter().flat_map(|(methods, _)| methods.split(' ')).map(str::to_owned));

    let engine = directory.join("../../engine/src");
    let store = [sources(&engine.join("store")), sources(&engine.join("repair/salvage"))].concat();
    let public: BTreeSet<_> = store.iter().flat_map(|(_, text)| public_methods(text)).collect();
    let unlisted: Vec<_> = public.difference(&listed).collect();
    assert!(
        unlisted.is_empty(),
        "add {unlisted:?} to the simulation's operations, and to the list in this file"
    );
    let unknown: Vec<_> = listed.difference(&public).collect();
    assert!(unknown.is_empty(), "{unknown:?} are listed but not public");
}
