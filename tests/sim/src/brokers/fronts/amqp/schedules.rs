//! One-time schedules for a queue, half of which their client cancels.

use std::time::Duration;

use quipu_broker::{
    Outcome,
    api::{PublishTime, Session},
};
use quipu_model::{Offset, batch::Record};

use super::{requests, topology::Rules};
use crate::{
    brokers::{
        client::{Client, error},
        fronts::{Ending, in_time, insist},
        queues::count,
    },
    invariants::{Check, violated},
    trace::note,
};

const QUEUE: &str = "scheduled";

/// For each schedule, whether it must be published. `None` if an outcome is unknown.
pub(super) struct Promises(Vec<Option<bool>>);

fn rules() -> Rules {
    Rules::plain(QUEUE.to_owned(), QUEUE.to_owned())
}

impl Promises {
    pub(super) async fn collect(mut client: Client, ending: Ending) -> Self {
        let (rules, mut promises) = (&rules(), Vec::new());
        insist(&mut client, QUEUE, |it| requests::declare(it, rules)).await;
        while !ending.has_begun() {
            let (now, node) = (client.cluster.true_time(), client.any_node());
            let record = Record {
                offset: Offset::ZERO,
                timestamp: now,
                key: None,
                value: Some(promises.len().to_string().into()),
                headers: Vec::new(),
            };
            let time = PublishTime::At(now.plus(Duration::from_millis(client.rng.within(0..3000))));
            let create =
                async move |it: Session| it.queues().create_schedule(QUEUE, record, time).await;
            let created = client.on(node, create).await;
            client.pause(0..3000).await;
            let node = client.any_node();
            promises.push(match created {
                Ok(id) if client.rng.per_mille(500) => {
                    let delete =
                        async move |it: Session| it.queues().delete_schedule(QUEUE, &id).await;
                    client.on(node, delete).await.ok().map(|existed| !existed)
                }
                Ok(_) => Some(true),
                Err(_) => None,
            });
        }
        Self(promises)
    }

    /// Checks the topic when no schedule is left, and that the schedule topic ends with it.
    pub(super) async fn check(self, client: &mut Client) -> Check {
        let publishes = async |client: &mut Client| {
            let node = client.any_node();
            let session = client.session(node)?;
            session.queues().catch_up().await?;
            let left = session
                .queues()
                .list_one_time_schedules(QUEUE, None)
                .await?;
            left.is_empty()
                .then_some(())
                .ok_or_else(|| error(Outcome::Definite, format!("{left:?} stay")))
        };
        client.until("scheduled", publishes).await?;
        let stored = count(client, QUEUE, 1).await?;
        note!(
            client.cluster.trace,
            "{} of {} schedules are published",
            stored.len(),
            self.0.len()
        );
        for (number, promise) in self.0.iter().enumerate() {
            let runs = stored.get(&number).copied().unwrap_or(0);
            if runs > 1 || promise.is_some_and(|it| usize::from(it) != runs) {
                return violated(
                    "scheduled",
                    format!("schedule {number} has {runs} runs: {promise:?}"),
                );
            }
        }
        let rules = &rules();
        in_time(
            "a deletion",
            insist(client, QUEUE, |it| requests::delete(it, rules)),
        )
        .await?;
        let ends = async |client: &mut Client| {
            let node = client.any_node();
            let topics = client.session(node)?.topics().list()?;
            // A creation that has failed can leave an empty topic without a queue.
            match topics
                .iter()
                .find(|it| it.name.as_str().contains(QUEUE) && !stored.is_empty())
            {
                Some(left) => Err(error(Outcome::Definite, format!("{} stays", left.name))),
                None => Ok(()),
            }
        };
        client.until("scheduled", ends).await
    }
}
