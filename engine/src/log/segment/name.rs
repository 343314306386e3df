//! Parses and formats the names of a partition's files: a 20-digit offset, a suffix for the kind of file, and possibly
//! a second suffix for its state, as in `00000000000000000042.log.swap`.

use std::fmt;

use crate::format::types::Offset;

/// The name of the [witness file](crate::log::journal::WITNESS) while a store is opening. A witness shows that no other
/// program has opened the partition since the store did. Its name ends in `.deleted`, so any such program deletes it.
pub(crate) const OPENING_WITNESS: &str = "09223372036854775806.index.deleted";

/// The type of a file in a partition directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SegmentFileKind {
    /// `.log`
    Log,
    /// `.index`
    OffsetIndex,
    /// `.timeindex`
    TimeIndex,
    /// `.txnindex`
    TransactionIndex,
    /// `.snapshot`
    Snapshot,
}

/// A file's stage in a segment replacement or deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentFileState {
    /// In use.
    Live,
    /// `.deleted`: no longer part of the log.
    Deleted,
    /// `.cleaned`: unfinished, and discarded after a crash.
    Cleaned,
    /// `.swap`: complete, and about to replace the segments that it covers.
    Swap,
}

/// A parsed segment file name (LogFileUtils).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentFileName {
    /// The number in the name: base offset of the segment, or the offset of a snapshot.
    pub offset: Offset,
    /// The kind of file, from the first suffix.
    pub kind: SegmentFileKind,
    /// The file's state, from the second suffix.
    pub state: SegmentFileState,
}

impl SegmentFileKind {
    /// The suffix with its dot.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Log => ".log",
            Self::OffsetIndex => ".index",
            Self::TimeIndex => ".timeindex",
            Self::TransactionIndex => ".txnindex",
            Self::Snapshot => ".snapshot",
        }
    }
}

impl SegmentFileState {
    /// The second suffix with its dot; nothing for a file in use.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Live => "",
            Self::Deleted => ".deleted",
            Self::Cleaned => ".cleaned",
            Self::Swap => ".swap",
        }
    }
}

/// Formats the file name.
impl fmt::Display for SegmentFileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}{}{}", self.offset.0, self.kind.suffix(), self.state.suffix())
    }
}

impl SegmentFileName {
    /// Whether the file holds log records: a `.log` or `.log.swap` file.
    pub fn is_part_of_log(self) -> bool {
        self.kind == SegmentFileKind::Log
            && matches!(self.state, SegmentFileState::Live | SegmentFileState::Swap)
    }

    /// Parses a segment file name. Unlike Kafka, it requires exactly 20 digits.
    pub fn parse(name: &str) -> Option<Self> {
        const KINDS: [SegmentFileKind; 5] = [
            SegmentFileKind::Log,
            SegmentFileKind::OffsetIndex,
            SegmentFileKind::TimeIndex,
            SegmentFileKind::TransactionIndex,
            SegmentFileKind::Snapshot,
        ];

        let (digits, rest) = name.split_at_checked(20)?;
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }

        let (kind, rest) =
            KINDS.into_iter().find_map(|kind| Some((kind, rest.strip_prefix(kind.suffix())?)))?;
        let state = match rest {
            "" => SegmentFileState::Live,
            ".deleted" => SegmentFileState::Deleted,
            ".cleaned" if kind != SegmentFileKind::Snapshot => SegmentFileState::Cleaned,
            ".swap" if kind != SegmentFileKind::Snapshot => SegmentFileState::Swap,
            _ => return None,
        };
        // 20 digits can exceed the largest offset.
        Some(Self { offset: Offset(digits.parse().ok()?), kind, state })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_of_twenty_digits_count() {
        let parse = SegmentFileName::parse;
        let name = parse("00000000000000000042.log").unwrap();
        assert_eq!(
            (name.offset, name.kind, name.state),
            (Offset(42), SegmentFileKind::Log, SegmentFileState::Live)
        );
        for name in ["00000000000000000042.timeindex.swap", "09223372036854775807.snapshot.deleted"] {
            assert_eq!(parse(name).unwrap().to_string(), name);
        }
        assert_eq!(parse("09223372036854775807.index").unwrap().offset, Offset(i64::MAX));
        assert_eq!(parse("00000000000000000001.log.swap").unwrap().state, SegmentFileState::Swap);
        assert_eq!(parse("00000000000000000001.timeindex.cleaned").unwrap().state, SegmentFileState::Cleaned);
        assert_eq!(parse("00000000000000000001.snapshot.deleted").unwrap().state, SegmentFileState::Deleted);
        for foreign in [
            "foo.log",
            "42.log",
            "99999999999999999999.log",
            "+0000000000000000042.log",
            "00000000000000000042log",
            "00000000000000000042.log.tmp",
            "00000000000000000042.log.swap.swap",
            "00000000000000000042.snapshot.swap",
            "00000000000000000042",
            "leader-epoch-checkpoint",
            "1234567890123456789é.log",
        ] {
            assert_eq!(parse(foreign), None, "{foreign}");
        }
    }
}
