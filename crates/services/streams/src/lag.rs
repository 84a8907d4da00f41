//! Measures the groups of the streams that this node leads.

use std::collections::HashSet;

use futures::future::{BoxFuture, FutureExt, join_all};
use quipu_coordinator::queue::Outcomes;
use quipu_metadata::BrokerError;
use quipu_metadata::stream_names::{escape, group_resource};
use quipu_model::budget::BudgetUse;
use quipu_model::{Offset, TimestampMs, TopicId};
use quipu_node::{Rest, retention_ratio};
use tokio::time::{Instant, timeout_at};

use crate::{
    id::IdExt,
    led::Led,
    streams::{StreamLag, Streams},
};

impl Streams {
    /// Returns the use of the memory for the groups of streams.
    pub fn group_memory(&self) -> BudgetUse<TopicId> {
        self.ledger_memory.usage()
    }

    /// A stream that does not answer before the deadline keeps its last figures.
    pub fn measure_groups(&self, deadline: Instant) -> BoxFuture<'_, Vec<StreamLag>> {
        let states = self.states.read();
        let active = states.iter().filter(|(_, state)| {
            let state = state.upgrade();
            state.is_some_and(|it| it.ledger.handle.while_active(|| ()).is_ok())
        });
        let measuring = join_all(active.map(|(&id, _)| {
            timeout_at(deadline, self.measure(id, deadline)).map(move |it| (id, it))
        }));
        Box::pin(async {
            let (mut lags, mut late) = (Vec::new(), HashSet::new());
            for (id, measured) in measuring.await {
                match measured {
                    Ok(measured) => lags.extend(measured.into_iter().flatten()),
                    Err(_) => late.extend(self.node.topic_name(id)),
                }
            }
            let last = self.last_lags().into_iter();
            lags.extend(
                last.filter(|it| late.contains(&it.topic))
                    .map(|it| StreamLag {
                        is_incomplete: true,
                        outcomes: Outcomes::default(),
                        ..it
                    }),
            );
            self.last_lags.lock().clone_from(&lags);
            lags
        })
    }

    async fn measure(
        &self,
        topic: TopicId,
        deadline: Instant,
    ) -> Result<Vec<StreamLag>, BrokerError> {
        // The boxes keep the many futures of resting streams small.
        let led = Box::pin(self.led(topic)).await?;
        let (log, state) = (&led.log.partition, &led.state);
        let rest = Rest::of(log, &state.ledger.running.partition);
        let lags = match state.measured.read(rest, |it| it.to_vec()) {
            Some(known) => known,
            None => Box::pin(measure_anew(&led, rest, deadline)).await?,
        };
        let lags = lags.into_iter().map(|(lag, first)| {
            let age = lag.oldest.map(|at| self.node.now().since(at));
            let retention_ratio = retention_ratio(&led.topic.config, log, first, age);
            StreamLag {
                retention_ratio,
                ..lag
            }
        });
        Ok(lags.collect())
    }
}

/// Returns each group with its first unfinished offset, and without its retention ratio.
async fn measure_anew(
    led: &Led,
    mut rest: Option<Rest>,
    deadline: Instant,
) -> Result<Vec<(StreamLag, Offset)>, BrokerError> {
    let (log, end, mut lags) = (&led.log, led.log.end(), Vec::new());
    for it in led.peek(move |ledger| ledger.measure(end)).await? {
        let first = it
            .first_pending
            .map_or(it.next, |id| id.offset().min(it.next));
        // A slow bucket must not hide the lag. A topic without append times has the time 0.
        let time = timeout_at(deadline, log.time_at(first)).await;
        let time = time.ok().and_then(Result::ok);
        let is_incomplete = time.is_none();
        rest = rest.filter(|_| !is_incomplete);
        let time = time.flatten().filter(|ms| *ms > 0);
        let lag = StreamLag {
            topic: led.topic.name.clone(),
            group: group_resource(&led.topic.name, &it.group)?,
            name: escape(&it.group),
            undelivered: it.lag,
            pending: it.pending,
            oldest: time.map(|ms| TimestampMs::new(ms.cast_signed())),
            retention_ratio: 0.0,
            is_incomplete,
            outcomes: it.outcomes,
        };
        lags.push((lag, Offset::new(first)));
    }
    led.state.measured.set(rest, || {
        let mut kept: Box<[_]> = lags.as_slice().into();
        // An outcome counts once.
        kept.iter_mut()
            .for_each(|it| it.0.outcomes = Outcomes::default());
        kept
    });
    Ok(lags)
}
