//! The output directory of a profile.

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::summary::Profile;
use super::{histograms, html};
use crate::failure::Failure;
use crate::output::destination::{PRIVATE, check_outside_logs};
use crate::output::json::write_line;
use crate::restart;

const HTML: &str = "report.html";
const PROFILE: &str = "profile.json";
const HISTOGRAMS: &str = "load.hlog";

/// An output directory. If it was created here and nothing is written, it is removed again.
#[derive(Debug)]
pub(crate) struct Out {
    /// The path as given, for messages.
    shown: PathBuf,
    directory: PathBuf,
    /// Whether the directory was created here, and must be removed unless the files are written.
    is_new: bool,
    /// The files to remove unless all are written.
    created: Vec<&'static str>,
}

impl Out {
    /// Checks the directory and creates it if needed.
    ///
    /// # Errors
    /// [`Failure::Usage`] if it resolves to a path in a log directory; [`Failure::Output`] if it already
    /// contains one of the files or cannot be created.
    pub(crate) fn prepare(dir: &Path, inputs: &[PathBuf]) -> Result<Self, Failure> {
        let directory = check_outside_logs(dir, &Vec::from_iter(inputs.iter().map(PathBuf::as_path)))?;
        for name in [HTML, PROFILE, HISTOGRAMS] {
            let path = directory.join(name);
            // A link counts, wherever it leads.
            if fs::symlink_metadata(&path).is_ok() {
                return Err(Failure::writing(&dir.join(name), io::ErrorKind::AlreadyExists.into()));
            }
        }
        let is_new = match DirBuilder::new().mode(PRIVATE).create(&directory) {
            Ok(()) => true,
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && directory.is_dir() => false,
            Err(e) => return Err(Failure::writing(dir, e)),
        };
        Ok(Self { shown: dir.to_path_buf(), directory, is_new, created: Vec::new() })
    }

    /// Writes the files and returns their paths. Never overwrites a file, and removes partial output on failure.
    pub(crate) fn write(mut self, profile: &Profile) -> Result<Vec<PathBuf>, Failure> {
        restart::forbid();
        self.file(HTML, |out| out.write_all(html::render(profile)?.as_bytes()))?;
        self.file(PROFILE, |out| write_line(out, profile))?;
        let reports = profile.sections.iter().filter_map(|section| section.report.as_ref());
        let runs: Vec<_> = reports.map(|report| (report.coordinator, &report.runs[..])).collect();
        if !runs.is_empty() {
            self.file(HISTOGRAMS, |out| histograms::write(out, &runs))?;
        }
        // All files are written. Clearing `is_new` and `created` keeps `drop` from removing anything.
        self.is_new = false;
        Ok(self.created.drain(..).map(|name| self.shown.join(name)).collect())
    }

    fn file(
        &mut self,
        name: &'static str,
        fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let path = self.directory.join(name);
        let failed = |e| Failure::writing(&self.shown.join(name), e);
        // The directory may have existed, and be open to other users.
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let mut out = BufWriter::new(file.map_err(failed)?);
        self.created.push(name);
        fill(&mut out).and_then(|()| out.flush()).map_err(failed)
    }
}

impl Drop for Out {
    fn drop(&mut self) {
        for name in &self.created {
            let _ = fs::remove_file(self.directory.join(name));
        }
        if self.is_new {
            // This removes the directory only if it is empty.
            let _ = fs::remove_dir(&self.directory);
        }
    }
}
