//! Records the cluster's topic ids in a mirror of `__consumer_offsets`. With them, `redrive offsets` can tell an offset
//! of a deleted topic from one of the present topic of that name.

use std::time::{Duration, Instant};

use crate::cluster::{Client, topic_ids};
use crate::input::coordinator::Coordinator;
use crate::input::manifest::Manifests;

/// How old the ids may become under `--follow`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct TopicIdRecorder {
    last_refresh: Option<Instant>,
}

impl TopicIdRecorder {
    /// Updates the ids, which the next save then writes. Call it once the copy has caught up: earlier ids could be
    /// those of a topic that was deleted during the copy.
    pub(super) fn refresh(&mut self, client: &Client, manifests: &mut Manifests) {
        let Some(manifest) = manifests.get_mut(Coordinator::Group.topic()) else { return };
        if self.last_refresh.is_some_and(|last| last.elapsed() < REFRESH_INTERVAL) {
            return;
        }

        // A failed request gives no ids, so that `offsets` reports the topics as not checked. But a signal is the normal
        // end of `--follow`, and must not discard the ids of this run.
        let ids = topic_ids(client, None);
        if !client.cancel.is_cancelled() || self.last_refresh.is_none() {
            manifest.cluster_topic_ids = ids.into_iter().map(|(name, id)| (name, id.to_string())).collect();
        }
        self.last_refresh = Some(Instant::now());
    }
}
