//! The local replica of the keyspace, and the calls that wait at it.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_coordinator::RequestId;
use quipu_keyspace::{Command, Keyspace, Notice, Statistics};
use quipu_metadata::{BrokerError, Reason};
use quipu_node::{CoordinatorHandle, Machine, Node, NotificationHandler};
use quipu_proto::peer::v1::{ChannelMessage, KeyspaceReply, ListenForMessages, WaitForElement};
use quipu_replication::Watchable;
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

use super::audience::Audience;

const MAX_MEASURED_LISTS: usize = 10;
/// A reply ends with the message that reaches one of these limits.
const MAX_PAGE_BYTES: usize = 1 << 20;
const MAX_PAGE_MESSAGES: usize = 1024;

pub(crate) struct KeysReplica {
    pub(crate) machine: Machine<Keyspace>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) measured: Mutex<Option<(Instant, Statistics)>>,
}

/// The state of a leader that is not in the log.
#[derive(Default)]
pub(crate) struct Leadership {
    pub(crate) audience: Audience,
    published: Notify,
    pub(crate) changes: Watchable<()>,
    /// Grows between any two times in which the machine is active.
    stops: AtomicU64,
    /// The node has caught up with the metadata while `stops` was one below this.
    informed: AtomicU64,
}

impl KeysReplica {
    /// Waits until this node knows the streams for which earlier leaders have confirmed that no
    /// value has their keys. Only the first writes of a leader wait.
    pub(crate) async fn learn_streams(&self, node: &Node) -> Result<(), BrokerError> {
        let Leadership {
            stops, informed, ..
        } = &*self.leadership;
        loop {
            let needed = stops.load(SeqCst) + 1;
            if informed.load(SeqCst) >= needed {
                return Ok(());
            }
            self.machine.handle.while_active(|| ())?;
            let learned = Box::pin(node.controller()?.catch_up()).await;
            learned.map_err(|it| BrokerError::new(Reason::CoordinatorLoading, it.message))?;
            informed.fetch_max(needed, SeqCst);
        }
    }
}

impl NotificationHandler<Notice> for Leadership {
    fn notify(&self, notice: Notice) {
        match notice {
            Notice::Swept => {
                self.changes.set(());
            }
            Notice::Published(_) => self.published.notify_waiters(),
        }
    }

    fn coordinator_stopped(&self) {
        self.stops.fetch_add(1, SeqCst);
        self.audience.clear();
        self.published.notify_waiters();
        self.changes.set(());
    }
}

/// Removes a waiter whose caller has left, so that an element wakes the next one.
struct Waiting<'a>(
    &'a CoordinatorHandle<Keyspace>,
    Option<Arc<OnceLock<RequestId>>>,
);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.1.take() {
            drop(self.0.call(move |keyspace, _, _| {
                if let Some(id) = id.get() {
                    keyspace.cancel_wait(*id);
                }
            }));
        }
    }
}

impl KeysReplica {
    pub(crate) async fn measure(&self) -> Result<Statistics, BrokerError> {
        let handle = &self.machine.handle;
        handle
            .call(|it, now, _| it.statistics(MAX_MEASURED_LISTS, now))
            .await
    }

    pub(crate) async fn tend(self: Arc<Self>) -> Result<(), BrokerError> {
        let measured = self.measure().await.ok();
        *self.measured.lock() = measured.map(|it| (Instant::now(), it));
        self.machine.shorten_log().await
    }

    pub(crate) async fn wait(&self, wait: WaitForElement) -> Result<(), BrokerError> {
        let command = Command::new(wait.database as u8, wait.words)
            .map_err(|it| BrokerError::new(Reason::InvalidRequest, it.0))?;
        let (limit, place) = (
            Duration::from_millis(wait.timeout_ms),
            Arc::new(OnceLock::new()),
        );
        let mut waiting = Waiting(&self.machine.handle, Some(Arc::clone(&place)));
        let woken = self
            .machine
            .handle
            .request(move |keyspace, id, now, effects| {
                keyspace.wait(*place.get_or_init(|| id), &command, limit, now, effects);
            });
        woken.await?;
        waiting.1.take();
        Ok(())
    }

    pub(crate) async fn listen(
        &self,
        listen: ListenForMessages,
        limit: Duration,
    ) -> Result<KeyspaceReply, BrokerError> {
        let (handle, after) = (&self.machine.handle, listen.after);
        let published = self.leadership.published.notified();
        let mut reply = handle.call(move |it, _, _| page_after(it, after)).await?;
        let is_known = self.leadership.audience.renew(listen.node);
        if is_known && reply.last_message == after && timeout(limit, published).await.is_ok() {
            reply = handle.call(move |it, _, _| page_after(it, after)).await?;
        }
        if reply.has_gap {
            // A deposed leader lacks the newest messages.
            reply = handle.read(move |it| page_after(it, after)).await?;
        }
        reply.lacks_subscriptions = !is_known;
        Ok(reply)
    }
}

fn page_after(keyspace: &Keyspace, after: u64) -> KeyspaceReply {
    let (last_message, mut bytes) = (keyspace.last_message(), 0);
    let following = keyspace
        .messages_after(after)
        .filter(|_| after <= last_message);
    let has_gap = following.is_none();
    let page = following.into_iter().flatten().take_while(|it| {
        let has_room = bytes < MAX_PAGE_BYTES;
        bytes += it.channel.len() + it.payload.len();
        has_room
    });
    let messages = page.take(MAX_PAGE_MESSAGES).map(|it| ChannelMessage {
        number: it.number,
        channel: it.channel.clone(),
        payload: it.payload.clone(),
    });
    KeyspaceReply {
        last_message,
        has_gap,
        messages: messages.collect(),
        ..KeyspaceReply::default()
    }
}
