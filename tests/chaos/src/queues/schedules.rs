//! Creates schedules, and checks that each one publishes its record exactly once and not early.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use quipu_client::Client;
use quipu_proto::v1::{CreateScheduleRequest, PlainRecord, create_schedule_request::When};
use tokio::time::{Instant, sleep};

use super::{
    Nodes, RECOVERY_TIMEOUT, RETRY_BACKOFF,
    history::{Kind, Violation, require},
    read_topic,
};
use crate::load::now_ms;

pub(super) const TOPIC: &str = "chaos-published";
const CREATE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_DELAY_MS: i64 = 5000;

/// A requested schedule. The key of its record is its index.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    at_ms: i64,
    is_confirmed: bool,
}

/// Creates schedules until the task is aborted.
pub(super) async fn create(nodes: Nodes, schedules: Arc<Mutex<Vec<Schedule>>>) {
    let mut client = nodes.client();
    loop {
        let at_ms = now_ms() + rand::random_range(0..MAX_DELAY_MS);
        let index = {
            let mut schedules = schedules.lock();
            schedules.push(Schedule {
                at_ms,
                is_confirmed: false,
            });
            schedules.len() - 1
        };
        let request = CreateScheduleRequest {
            topic: TOPIC.to_owned(),
            record: Some(PlainRecord {
                key: Some(index.to_string().into()),
                ..PlainRecord::default()
            }),
            when: Some(When::AtMs(at_ms)),
        };
        match client.create_schedule(request).await {
            Ok(_) => schedules.lock()[index].is_confirmed = true,
            Err(_) => client = nodes.client(),
        }
        sleep(CREATE_INTERVAL).await;
    }
}

/// Waits until all confirmed schedules are published, and checks the topic.
pub(super) async fn check(
    client: &Client,
    schedules: &Mutex<Vec<Schedule>>,
) -> Result<Vec<Violation>> {
    let (schedules, started) = (schedules.lock().clone(), Instant::now());
    let confirmed = schedules.iter().filter(|it| it.is_confirmed).count();
    ensure!(confirmed > 0, "all requests have failed");
    loop {
        let records = read_topic(client, TOPIC).await?;
        let mut published = BTreeMap::<_, Vec<_>>::new();
        for record in records.values() {
            let index = str::from_utf8(record.key.as_deref().unwrap_or_default())?.parse()?;
            published
                .entry(index)
                .or_default()
                .push(record.timestamp.get());
        }
        let violations = compare(&schedules, published);
        if violations.iter().all(|(kind, _)| *kind != Kind::Lost)
            || started.elapsed() > RECOVERY_TIMEOUT
        {
            println!(
                "schedules: {} requested, {confirmed} confirmed, {} published",
                schedules.len(),
                records.len()
            );
            return Ok(violations);
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// Compares schedules with the timestamps of the records that have their index.
fn compare(schedules: &[Schedule], mut published: BTreeMap<usize, Vec<i64>>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, schedule) in schedules.iter().enumerate() {
        let times = published.remove(&index).unwrap_or_default();
        let checked = match times[..] {
            [] => require(!schedule.is_confirmed, Kind::Lost),
            [time] => require(time >= schedule.at_ms, Kind::Early),
            _ => Err(Kind::Duplicated),
        };
        if let Err(kind) = checked {
            violations.push((
                kind,
                format!("{index}, {schedule:?}, published at {times:?}"),
            ));
        }
    }
    violations.extend(
        published
            .keys()
            .map(|index| (Kind::Unexpected, index.to_string())),
    );
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_is_published_once_and_not_early() {
        let check = |is_confirmed, index, times| {
            let schedule = Schedule {
                at_ms: 10,
                is_confirmed,
            };
            compare(&[schedule], [(index, times)].into())
                .pop()
                .map(|(kind, _)| kind)
        };
        assert_eq!(check(true, 0, vec![10]), None);
        assert_eq!(check(false, 0, vec![]), None);
        assert_eq!(check(true, 0, vec![]), Some(Kind::Lost));
        assert_eq!(check(true, 0, vec![9]), Some(Kind::Early));
        assert_eq!(check(false, 0, vec![10, 11]), Some(Kind::Duplicated));
        assert_eq!(check(false, 1, vec![10]), Some(Kind::Unexpected));
    }
}
