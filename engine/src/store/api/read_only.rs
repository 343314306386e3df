//! A store that recovers in memory and leaves its directory unchanged.

use std::path::Path;
use std::sync::Arc;

use crate::format::error::Error;
use crate::store::config::options::StoreOptions;
use crate::store::engine::engine::Engine;
use crate::store::error::{Result, StoreError};
use crate::sys::io::Overlay;

impl StoreOptions {
    /// Opens an existing directory, such as a backup, without changing it or needing permission to. Reads return what
    /// they would after an ordinary open, and writes and waits for new records fail with [`StoreError::ReadOnly`].
    ///
    /// Opening fails with [`StoreError::Locked`] while a writer has the directory. It takes no lock itself, so reads may
    /// fail if a writer starts later. After a crash, each segment that recovery changes is copied to memory when read.
    /// Positions are loaded once, at the first call that reads one.
    ///
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # redrive::Store::open(&dir)?.close()?;
    /// let store = redrive::Store::options().read_only().open(&dir)?;
    /// assert!(store.producer("writer").is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn read_only(mut self) -> Self {
        self.is_read_only = true;
        self
    }
}

pub(crate) fn open(directory: &Path, options: StoreOptions) -> Result<Engine> {
    // All writes go to an overlay in memory. It tells files apart by their paths, so the path must be canonical.
    let directory = options.storage.resolve(directory).map_err(Error::io("open", directory))?;
    let disk = Arc::clone(&options.storage);
    let overlay = Arc::new(Overlay::new(Arc::clone(&disk)));

    let mut engine = Engine::open(&directory, options.storage(overlay))?;
    engine.disk = disk;
    engine.context().stopped.set(StoreError::ReadOnly);
    Ok(engine)
}
