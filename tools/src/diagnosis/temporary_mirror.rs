//! Lets a command that reads a coordinator's log work on a live cluster.
//!
//! With `--bootstrap-server`, the log is first copied to a temporary directory, as `redrive mirror` would copy it. The
//! command then reads that directory like any other.

use std::env;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

use super::facts::{Directories, LostStart};
use crate::cluster::{Client, ClusterFlags};
use crate::exit::DeleteOnExit;
use crate::failure::Failure;
use crate::input::coordinator::Coordinator;
use crate::input::load::{LoadArgs, Loader};
use crate::input::log_dir::open_log_dir;
use crate::mirror::{self, Scope};
use crate::output::console::Console;
use crate::output::destination::{PRIVATE, check_outside_logs};

/// A fresh copy of the coordinators' topics, which is deleted when this is dropped.
pub(crate) struct TemporaryMirror {
    /// The log directory.
    pub(crate) path: PathBuf,
    /// The client that made the copy. A signal such as Ctrl-C cancels its requests.
    pub(crate) client: Client,
    _place: MirrorPlace,
}

/// A private directory below `TMPDIR`, which is deleted when this is dropped.
pub(crate) struct MirrorPlace {
    parent: TempDir,
    _on_exit: DeleteOnExit,
}

impl MirrorPlace {
    pub(crate) fn create() -> Result<Self, Failure> {
        let directory = env::temp_dir();
        check_outside_logs(&directory, &[])
            .map_err(|error| mirror::unusable(&directory, &error.to_string()))?;
        let parent = tempfile::Builder::new().permissions(Permissions::from_mode(PRIVATE)).tempdir();
        let parent = parent.map_err(|error| mirror::unusable(&directory, &error.to_string()))?;
        Ok(Self { _on_exit: DeleteOnExit::new(parent.path()), parent })
    }

    /// The log directory, which the first copy creates.
    pub(crate) fn path(&self) -> PathBuf {
        self.parent.path().join("mirror")
    }
}

impl TemporaryMirror {
    /// Copies the topics, if the flags name a cluster.
    pub(crate) fn of(
        cluster: &ClusterFlags,
        scope: Scope<'_>,
        console: &mut Console,
    ) -> Result<Option<Self>, Failure> {
        if cluster.bootstrap_server.is_none() {
            return Ok(None);
        }
        let place = MirrorPlace::create()?;
        let client = cluster.client(console)?;
        mirror::copy(&client, &place.path(), scope, console)?;
        Ok(Some(Self { path: place.path(), client, _place: place }))
    }

    /// If retention has deleted the start of a coordinator's log, asks the coordinators whether they hold state that
    /// the log lacks. If any `groups` are named, only those count.
    pub(crate) fn lost_start(
        &self,
        of: Coordinator,
        groups: &[String],
        console: &mut Console,
    ) -> Result<Option<LostStart>, Failure> {
        let dir = open_log_dir(&self.path)?;
        // A partition that was not fetched is empty, and starts at 0.
        let Some(mut lost) = LostStart::find(of, &Directories::new(vec![dir]).facts(of, of.topic())) else {
            return Ok(None);
        };
        lost.compare(&self.client, &self.path, groups, console)?;
        Ok(Some(lost))
    }
}

/// Opens the mirror if there is one, and otherwise the directories.
pub(crate) fn open<'a>(
    mirror: Option<&TemporaryMirror>,
    directories: &[PathBuf],
    args: &'a LoadArgs,
    console: &mut Console,
) -> Result<Loader<'a>, Failure> {
    let Some(mirror) = mirror else { return args.open(directories, console) };
    let mut loader = args.open(std::slice::from_ref(&mirror.path), console)?;
    loader.cancel = mirror.client.cancel.clone();
    Ok(loader)
}
