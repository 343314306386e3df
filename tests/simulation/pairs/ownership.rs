//! The files that say who owns the directory: a step that takes them away, and the check that an open has written them.

use std::path::Path;

use redrive::internals::{GUARD, remove_if_there, replace_file};
use redrive::io::Storage;
use redrive::testing::CrashStorage;

use super::ledger::Ownership;
use super::settings::{Owner, Setting};
use super::subject::DIRECTORY;
use crate::rules::{Checked, Invariant};

const META: &str = "meta.properties";
const SETTINGS: &str = "redrive-store.conf";
const BROKER_IDENTITY: &str = "version=1\nnode.id=2\ncluster.id=AAAAAAAAAAAAAAAAAAAAAQ\n";

fn text_of(storage: &CrashStorage, name: &str) -> Option<String> {
    String::from_utf8(storage.content(Path::new(DIRECTORY).join(name))?).ok()
}

/// Durably makes a closed directory one of release 0.10.0, or Kafka's.
pub(super) fn disown(storage: &CrashStorage, setting: &Setting, ownership: Ownership) {
    let root = Path::new(DIRECTORY);
    let remove = |name: &str| _ = remove_if_there(storage, &root.join(name)).expect("a healthy disk");
    let write = |name: &str, text: &str| {
        replace_file(storage, &root.join(name), text.as_bytes()).expect("a healthy disk")
    };

    remove(META);
    if ownership == Ownership::Kafkas {
        let entries = storage.list(root).expect("a healthy disk");
        let names = entries.iter().filter_map(|entry| entry.name.to_str());
        names.filter(|name| name.starts_with("redrive-")).for_each(remove);
        // A broker also deletes the witness files, which are named like deleted indexes.
        for partition in entries.iter().map(|entry| Path::new(&entry.name)) {
            for file in storage.list(&root.join(partition)).unwrap_or_default() {
                if file.name.as_encoded_bytes().ends_with(b".deleted") {
                    remove(&partition.join(file.name).to_string_lossy());
                }
            }
            _ = storage.sync_directory(&root.join(partition));
        }
        write(META, BROKER_IDENTITY);
    } else if setting.owner == Owner::Logs {
        remove(SETTINGS);
    } else {
        let settings = text_of(storage, SETTINGS).expect("a store's settings");
        write(SETTINGS, &settings.replace("version=2\nowner=replica\n", "version=1\n"));
    }
    storage.sync_directory(root).expect("a healthy disk");
}

/// Checks the files of a crash state, before it is opened.
pub(super) fn check(storage: &CrashStorage, setting: &Setting, ownership: Ownership) -> Checked {
    let meta = text_of(storage, META);
    let settings = text_of(storage, SETTINGS).unwrap_or_default();
    let require = |holds: bool, what: &str| {
        Invariant::Durability
            .require(holds, || format!("{what}: {META} has {meta:?}, and {SETTINGS} has {settings:?}"))
    };
    let is_guarded = meta.as_deref() == Some(GUARD);

    if matches!(ownership, Ownership::Kafkas | Ownership::Adopted) {
        let identity = if is_guarded { text_of(storage, "redrive-adopted-identity") } else { meta.clone() };
        require(identity.as_deref() == Some(BROKER_IDENTITY), "an adoption loses the broker's identity")?;
        require(is_guarded || settings.is_empty(), "a directory is used before it is adopted")?;
    }

    let head = match setting.owner {
        Owner::Manual | Owner::Logs => "version=2\nowner=logs\n",
        Owner::Replica => "version=2\nowner=replica\n",
        Owner::Store => "version=1\n",
    };
    match ownership {
        Ownership::Kafkas => return Ok(()),
        Ownership::Unrecorded => {
            return require(!is_guarded || settings.starts_with(head), "the guard hides the owner");
        }
        Ownership::Recorded | Ownership::Adopted => {}
    }
    require(is_guarded && settings.starts_with(head), "the claim is lost")?;

    if !setting.is_store() {
        let entries = storage.list(Path::new(DIRECTORY)).expect("a directory");
        let is_partition = |(_, number): &(&str, &str)| number.parse::<u32>().is_ok();
        let names = entries.iter().filter_map(|entry| entry.name.to_str()?.rsplit_once('-'));
        for (topic, _) in names.filter(is_partition) {
            require(settings.contains(&format!("\ntopic={topic} ")), "a topic has no policy")?;
        }
    }
    Ok(())
}
