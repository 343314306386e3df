//! Syncs a log's *inherited changes*: those that a killed process has left only in the page cache.
//!
//! Recovery syncs nothing for an intact active segment, so a power loss can still undo them. For an append, that is
//! harmless, because the durable offset stays at the recovery point until the next sync. But the killed process may also
//! have shortened the segment, or have removed or replaced a file. If a power loss undid that after new appends, the old
//! bytes would pass for a part of the new log. For example, a truncated batch would follow a new one, or a removed
//! leader epoch would claim new records.
//!
//! So the active segment and the directory are synced before the first append, roll or truncation. A log that gets none
//! of those needs no sync. A store does this during its open instead, so that no request waits for it.

use super::log::Log;
use super::writer::Writer;
use crate::format::error::Error;

/// What a killed process may have done to a log without a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Inherited {
    /// Its journal shows that it has only appended, to segments whose names are durable.
    Appends,
    Anything,
}

impl Log {
    /// Syncs the inherited changes now, so that a journal can take the log over.
    pub(crate) fn sync_inherited_now(&self, inherited: Inherited) -> Result<(), Error> {
        self.change(|writer| match inherited {
            Inherited::Appends => self.sync_inherited_appends(writer),
            Inherited::Anything => self.sync_inherited(writer),
        })
    }

    /// Whether [`sync_inherited_now`](Self::sync_inherited_now) may have anything to do.
    pub(crate) fn has_inherited_changes(&self) -> bool {
        self.lock().has_inherited_changes
    }

    /// Syncs the active segment and the directory, unless they have been synced since the crash.
    #[inline]
    pub(super) fn sync_inherited(&self, writer: &mut Writer) -> Result<(), Error> {
        if !writer.has_inherited_changes {
            return Ok(());
        }

        let _syncing = self.core.lock_working_syncs()?;
        let synced = writer.active().segment().sync();
        synced
            .and_then(|()| self.core.storage.sync_if_required(&writer.directory))
            .inspect_err(|error| self.core.fail_unless_transient(error))?;
        writer.has_inherited_changes = false;
        Ok(())
    }

    /// Syncs only the records after the recovery point. The directory is left to the next flush: the journal restores the
    /// leader epochs, and a scan the transaction index.
    fn sync_inherited_appends(&self, writer: &mut Writer) -> Result<(), Error> {
        if !writer.has_inherited_changes {
            return Ok(());
        }

        let _syncing = self.core.lock_working_syncs()?;
        let fail = |error: &Error| self.core.fail_unless_transient(error);
        // A segment's name is synced only before its first append, and that append must not have to wait for it.
        if writer.active().size() == 0 {
            self.core.storage.sync_if_required(&writer.directory).inspect_err(fail)?;
        }

        let end = self.log_end_offset();
        if self.durable_offset() < end {
            // Recovery has flushed the sealed segments that it has scanned.
            writer.active().segment().sync().inspect_err(fail)?;
            self.core.set_durable(end);
        }
        writer.has_inherited_changes = false;
        Ok(())
    }
}
