//! The life cycle of schedules.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use quipu_proto::v1::{self, create_schedule_request::When};

use super::client::{Queue, eventually, keys, record};
use crate::support::Node;

const NEVER: When = When::AtMs(i64::MAX);
const LEAP_DAYS: &str = "0 0 29 2 *";

fn cron(expression: &str) -> When {
    When::Cron(v1::Cron {
        name: "tick".to_owned(),
        expression: expression.to_owned(),
    })
}

async fn create(queue: &Queue, key: &str, when: When) -> String {
    let request = v1::CreateScheduleRequest {
        topic: queue.name.topic.clone(),
        record: Some(record(key, &[])),
        when: Some(when),
    };
    queue
        .client()
        .create_schedule(request)
        .await
        .unwrap()
        .into_inner()
        .id
}

async fn delete(queue: &Queue, id: &str) -> bool {
    let request = v1::DeleteScheduleRequest {
        topic: queue.name.topic.clone(),
        name: id.to_owned(),
    };
    queue
        .client()
        .delete_schedule(request)
        .await
        .unwrap()
        .into_inner()
        .deleted
}

async fn ids(queue: &Queue, after: &str) -> Vec<String> {
    let request = v1::ListOneTimeSchedulesRequest {
        topic: queue.name.topic.clone(),
        after_id: after.to_owned(),
    };
    let listed = queue.client().list_one_time_schedules(request).await;
    listed
        .unwrap()
        .into_inner()
        .schedules
        .into_iter()
        .map(|it| it.id)
        .collect()
}

#[tokio::test]
async fn schedules_end_counted_with_their_topic_and_their_ids_match_no_later_ones() {
    let node = Node::start().await;
    let jobs = Queue::create(&node, "jobs", &[]).await;
    let old = [
        create(&jobs, "a", NEVER).await,
        create(&jobs, "b", NEVER).await,
    ];
    create(&jobs, "c", cron(LEAP_DAYS)).await;
    assert_eq!(ids(&jobs, "").await, old);
    assert_eq!(ids(&jobs, &old[0]).await, old[1..]);
    for existed in [true, false] {
        assert_eq!(delete(&jobs, &old[1]).await, existed);
    }
    node.delete("jobs").await;
    let counted = "quipu_schedules_discarded_total 2\n";
    eventually(async || node.http("/metrics").await.1.contains(counted)).await;

    let jobs = Queue::create(&node, "jobs", &[]).await;
    let new = create(&jobs, "d", NEVER).await;
    assert!(!delete(&jobs, &old[0]).await);
    assert_eq!(ids(&jobs, "").await, [new]);
}

#[tokio::test]
async fn a_replaced_schedule_still_publishes_the_run_that_is_due() {
    let node = Node::start().await;
    let jobs = Queue::create(&node, "jobs", &[("quipu.share.max.length", "1")]).await;
    jobs.send(vec![record("filler", &[])]).await.unwrap();
    create(&jobs, "due", cron("* * * * * *")).await;
    // A later schedule with the same times shows that the first run is due.
    let clock = Queue::create(&node, "clock", &[]).await;
    create(&clock, "tick", cron("* * * * * *")).await;
    clock.receive(1).await;
    create(&jobs, "replacement", cron(LEAP_DAYS)).await;
    Queue::create(&node, "jobs", &[("quipu.share.max.length", "-1")]).await;
    assert_eq!(keys(&jobs.receive(2).await), ["filler", "due"]);
}
