//! The wait of a partition that has nothing to forward.

use std::{
    pin::Pin,
    task::{Context, Waker},
    time::Duration,
};

use quipu_metadata::SettingsVersion;
use quipu_model::{Offset, TopicId};
use quipu_node::Node;
use quipu_replication::Watched;
use tokio::time::{Sleep, sleep};

/// The time in which consumers can take new messages before they count for the maximum length.
pub(crate) const GRACE: Duration = Duration::from_millis(25);

/// The number of new records from which a group scans without a request.
const MIN_UNSCANNED_RECORDS: u64 = 4096;
const GROWTH_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Notices a growing backlog, without a wake-up for each append.
pub(crate) struct Growth {
    appended: Watched<Offset>,
    limit: Offset,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Growth {
    pub(crate) fn after(scanned: Offset, appended: Watched<Offset>) -> Self {
        Self {
            appended,
            limit: scanned.plus(MIN_UNSCANNED_RECORDS),
            pause: None,
        }
    }

    fn is_large(&mut self, alarm: &Waker) -> bool {
        loop {
            if self.pause.as_mut().is_some_and(|it| !is_due(it, alarm)) {
                return false;
            }
            self.pause = None;
            let has_changed = self.appended.has_changed(alarm);
            let is_large = *self.appended.borrow() >= self.limit;
            if is_large || !has_changed {
                return is_large;
            }
            self.pause = Some(Box::pin(sleep(GROWTH_CHECK_INTERVAL)));
        }
    }
}

fn is_due(timer: &mut Pin<Box<Sleep>>, alarm: &Waker) -> bool {
    let mut context = Context::from_waker(alarm);
    timer.as_mut().poll(&mut context).is_ready()
}

/// What can give an idle partition records to forward.
pub(crate) struct Idle {
    pub(crate) appended: Option<Watched<Offset>>,
    pub(crate) available: Option<Watched<u64>>,
    pub(crate) growth: Option<Growth>,
    pub(crate) due: Option<Pin<Box<Sleep>>>,
    pub(crate) topic: TopicId,
    /// The topic to which a schedule topic publishes.
    pub(crate) target: Option<TopicId>,
    pub(crate) settings: SettingsVersion,
}

impl Idle {
    /// Returns whether there can be records to forward. Otherwise, the next ones ring `alarm`.
    pub(crate) async fn has_ended(&mut self, node: &Node, alarm: &Waker) -> bool {
        if self.appended.as_mut().is_some_and(|it| it.has_changed(alarm))
            || self.due.as_mut().is_some_and(|it| is_due(it, alarm))
            || self.growth.as_mut().is_some_and(|it| it.is_large(alarm))
            // The next event also passes changed settings to the coordinator.
            || self.have_settings_changed(node, alarm)
        {
            return true;
        }
        let is_available = self
            .available
            .as_mut()
            .is_some_and(|it| it.has_changed(alarm));
        if is_available {
            sleep(GRACE).await;
        }
        is_available
    }

    /// Ignores the changes of the metadata that do not concern this partition. Otherwise, each
    /// would cost several events in the coordinator of every queue.
    fn have_settings_changed(&self, node: &Node, alarm: &Waker) -> bool {
        let metadata = &node.metadata;
        metadata.ring_at_change(self.topic, self.settings.groups(), alarm);
        let is_target_gone = self.target.is_some_and(|target| {
            metadata.ring_at_change(target, [], alarm);
            node.topic_name(target).is_none()
        });
        is_target_gone || !metadata.image().group_configs.has_version(&self.settings)
    }
}
