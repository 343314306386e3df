//! The offsets that `--group` and `--topic` select, among the keys of a log.

use redrive::offsets_log::OffsetKey;
use redrive::transaction_log::decode_utf8;

use crate::output::text::cut;

pub(super) const NAME_CHARS_MAX: usize = 80;

/// An empty list selects everything.
pub(super) struct Selection<'a> {
    pub(super) groups: &'a [String],
    pub(super) topics: &'a [String],
}

impl Selection<'_> {
    pub(super) fn has(&self, key: &OffsetKey<'_>) -> bool {
        self.has_group(key.group) && selects(self.topics, key.topic)
    }

    pub(super) fn has_group(&self, group: &[u8]) -> bool {
        selects(self.groups, group)
    }
}

fn selects(names: &[String], stored: &[u8]) -> bool {
    let name = decode_utf8(stored);
    names.is_empty() || names.iter().any(|selected| *selected == name)
}

/// Names a key in a message.
pub(super) fn describe_key(key: &OffsetKey<'_>) -> String {
    let [group, topic] = [key.group, key.topic].map(|name| cut(&decode_utf8(name), NAME_CHARS_MAX));
    format!("group {group} in {topic}-{}", key.partition)
}
