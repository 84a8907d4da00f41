//! Measures the groups of the streams that this node leads.

use futures::future::{BoxFuture, join_all};
use quipu_coordinator::{group::GroupId, queue::Outcomes};
use quipu_metadata::BrokerError;
use quipu_metadata::stream_names::group_resource;
use quipu_model::{Offset, TimestampMs, TopicId, TopicName};
use quipu_node::retention_ratio;
use tokio::time::{Instant, timeout_at};

use crate::{id::IdExt, streams::Streams};

#[derive(Clone, Debug)]
pub struct StreamLag {
    pub topic: TopicName,
    /// The name whose ACLs apply to the group.
    pub group: GroupId,
    pub undelivered: u64,
    pub pending: u64,
    /// The time of the oldest entry that is undelivered or pending.
    pub oldest: Option<TimestampMs>,
    pub retention_ratio: f64,
    /// The outcomes since the previous measurement.
    pub outcomes: Outcomes,
}

impl Streams {
    /// Leaves out the streams that do not answer before the deadline.
    pub fn measure_groups(&self, deadline: Instant) -> BoxFuture<'_, Vec<StreamLag>> {
        let states = self.states.read();
        let active = states.iter().filter(|(_, state)| {
            let state = state.upgrade();
            state.is_some_and(|it| it.ledger.handle.while_active(|| ()).is_ok())
        });
        let measuring =
            join_all(active.map(|(id, _)| timeout_at(deadline, self.measure(*id, deadline))));
        Box::pin(async {
            measuring
                .await
                .into_iter()
                .flatten()
                .flatten()
                .flatten()
                .collect()
        })
    }

    async fn measure(
        &self,
        topic: TopicId,
        deadline: Instant,
    ) -> Result<Vec<StreamLag>, BrokerError> {
        let (led, mut lags) = (self.led(topic).await?, Vec::new());
        let (log, end) = (&led.log, led.log.end());
        for it in led.peek(move |ledger| ledger.measure(end)).await? {
            let first = it
                .first_pending
                .map_or(it.next, |id| id.offset().min(it.next));
            // A slow bucket must not hide the lag. A topic without append times has the time 0.
            let time = timeout_at(deadline, log.time_at(first)).await;
            let time = time.ok().and_then(|it| it.ok()?).filter(|ms| *ms > 0);
            let oldest = time.map(|ms| TimestampMs::new(ms.cast_signed()));
            let (config, age) = (
                &led.topic.config,
                oldest.map(|at| self.node.now().since(at)),
            );
            lags.push(StreamLag {
                topic: led.topic.name.clone(),
                group: group_resource(&led.topic.name, &it.group)?,
                undelivered: it.lag,
                pending: it.pending,
                oldest,
                retention_ratio: retention_ratio(config, &log.partition, Offset::new(first), age),
                outcomes: it.outcomes,
            });
        }
        Ok(lags)
    }
}
