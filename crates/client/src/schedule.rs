//! Schedules, which append records to a topic later.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_model::{
    Offset, TimestampMs,
    batch::{Record as StoredRecord, RecordHeader},
};
pub use quipu_proto::v1::Cron;
use quipu_proto::v1::{self, create_schedule_request::When};

use crate::{
    Client, Record, Result,
    cluster::{Cluster, MAX_QUEUE_PAYLOAD_BYTES},
    error::Error,
    producer::now,
    rpc,
};

/// A record that waits to be published once.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct OneTimeSchedule {
    /// The id for [`Scheduler::delete`].
    pub id: String,
    /// The time of publication.
    pub at: TimestampMs,
    /// The record, if the client has Read and Alter on the topic. Its timestamp is the time of the
    /// schedule's creation, and its offset is 0.
    pub record: Option<StoredRecord>,
}

/// Stores records that the cluster publishes later, exactly once for each due time.
///
/// No reader of the topic sees a record before it is due. The key selects the partition, and the
/// timestamp is the time of publication. To delay a message only for queues, use
/// [`NewMessage::delay`](crate::NewMessage::delay).
///
/// # Example
///
/// ```
/// use std::time::Duration;
/// use quipu_client::Record;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("mails", 1).await?;
/// # let client = cluster.client();
/// let scheduler = client.scheduler();
/// let reminder = Record::new("mails").value("your basket is waiting");
/// scheduler.send_after(reminder, Duration::from_secs(3600)).await?;
/// let report = Record::new("mails").value("daily report");
/// scheduler.send_periodically(report, "report", "0 6 * * *").await?;
/// assert_eq!(scheduler.list("mails").await?[0].name, "report");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Scheduler {
    cluster: Arc<Cluster>,
}

impl Scheduler {
    /// Creates a scheduler for all topics of a cluster.
    pub fn new(client: &Client) -> Self {
        Self {
            cluster: client.cluster(),
        }
    }

    /// Publishes a record once, at the given time. Returns when the schedule is stored.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist, or if the record names a partition or exceeds
    /// 1,020 KiB. Repeating the call after an [indefinite](Error::outcome) error may create a
    /// second schedule.
    pub async fn send_at(&self, record: Record<'_>, time: TimestampMs) -> Result<()> {
        self.create_one_time(record, time).await.map(drop)
    }

    /// Like [`Scheduler::send_at`], but returns the id for [`Scheduler::delete`].
    ///
    /// # Errors
    /// Returns the errors of [`Scheduler::send_at`].
    pub async fn create_one_time(&self, record: Record<'_>, time: TimestampMs) -> Result<String> {
        self.create(record, When::AtMs(time.get())).await
    }

    /// Publishes a record once, after a delay by the caller's clock.
    ///
    /// # Errors
    /// Returns the errors of [`Scheduler::send_at`].
    pub async fn send_after(&self, record: Record<'_>, delay: Duration) -> Result<()> {
        self.send_at(record, now().plus(delay)).await
    }

    /// Publishes a record periodically. Replaces the topic's schedule with the same name.
    ///
    /// The cron expression has five fields, or six with leading seconds. Times are in UTC.
    ///
    /// # Errors
    /// Returns an error if the expression is invalid, and the errors of [`Scheduler::send_at`].
    pub async fn send_periodically(
        &self,
        record: Record<'_>,
        name: &str,
        expression: &str,
    ) -> Result<()> {
        let cron = Cron {
            name: name.to_owned(),
            expression: expression.to_owned(),
        };
        self.create(record, When::Cron(cron)).await.map(drop)
    }

    /// Returns the periodic schedules of a topic, sorted by name.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub async fn list(&self, topic: &str) -> Result<Vec<Cron>> {
        let request = v1::ListSchedulesRequest {
            topic: topic.to_owned(),
        };
        Ok(self
            .cluster
            .call_where_known(&rpc::queue::LIST_SCHEDULES.with(&request))
            .await?
            .schedules)
    }

    /// Returns up to 1,000 one-time schedules of a topic, in the order of their creation. For more,
    /// pass the last id as `after`, until the result is empty.
    ///
    /// # Errors
    /// Returns the errors of [`Scheduler::list`].
    pub async fn list_one_time(
        &self,
        topic: &str,
        after: Option<&str>,
    ) -> Result<Vec<OneTimeSchedule>> {
        let request = v1::ListOneTimeSchedulesRequest {
            topic: topic.to_owned(),
            after_id: after.unwrap_or_default().to_owned(),
        };
        let call = rpc::queue::LIST_ONE_TIME_SCHEDULES.with(&request);
        let listed = self.cluster.call_where_known(&call).await?.schedules;
        let schedules = listed.into_iter().map(|it| OneTimeSchedule {
            id: it.id,
            at: TimestampMs::new(it.at_ms),
            record: it.record.map(stored_record),
        });
        Ok(schedules.collect())
    }

    /// Deletes a periodic schedule by its name, or a one-time schedule that is not due yet by its
    /// id. Returns whether there was one.
    ///
    /// # Errors
    /// Returns an error if the topic is unknown or its schedules are unavailable.
    pub async fn delete(&self, topic: &str, name: &str) -> Result<bool> {
        let request = v1::DeleteScheduleRequest {
            topic: topic.to_owned(),
            name: name.to_owned(),
        };
        Ok(self
            .cluster
            .call_non_idempotent(&rpc::queue::DELETE_SCHEDULE.with(&request))
            .await?
            .deleted)
    }

    async fn create(&self, record: Record<'_>, when: When) -> Result<String> {
        let request = v1::CreateScheduleRequest {
            topic: record.topic.to_owned(),
            record: Some(plain_record(&record)?),
            when: Some(when),
        };
        match self
            .cluster
            .call_non_idempotent(&rpc::queue::CREATE_SCHEDULE.with(&request))
            .await
        {
            Err(error) if error.is_unknown_resource() => {
                // If the topic is new, this makes the client prefer a broker that knows it.
                self.cluster.describe_topic(record.topic).await?;
                self.cluster
                    .call_non_idempotent(&rpc::queue::CREATE_SCHEDULE.with(&request))
                    .await
                    .map(|it| it.id)
            }
            created => created.map(|it| it.id),
        }
    }
}

fn stored_record(record: v1::PlainRecord) -> StoredRecord {
    let headers = record.headers.into_iter().map(|it| RecordHeader {
        key: it.key.into(),
        value: it.value,
    });
    StoredRecord {
        offset: Offset::ZERO,
        timestamp: record
            .timestamp_ms
            .map_or(TimestampMs::NONE, TimestampMs::new),
        key: record.key,
        value: record.value,
        headers: headers.collect(),
    }
}

fn plain_record(record: &Record<'_>) -> Result<v1::PlainRecord> {
    if record.partition.is_some() {
        return Err(Error::invalid(
            "a scheduled record cannot name a partition: give it a key instead",
        ));
    }
    if record.size() > MAX_QUEUE_PAYLOAD_BYTES {
        return Err(Error::invalid(format_args!(
            "a scheduled record of {} bytes exceeds the limit of {MAX_QUEUE_PAYLOAD_BYTES} bytes: store the data elsewhere and send a reference",
            record.size()
        )));
    }
    let headers = record.all_headers();
    let headers = headers.iter().map(|(key, value)| v1::Header {
        key: (*key).to_owned(),
        value: value.map(Bytes::copy_from_slice),
    });
    Ok(v1::PlainRecord {
        key: record.key.as_deref().map(Bytes::copy_from_slice),
        value: record.value.as_deref().map(Bytes::copy_from_slice),
        headers: headers.collect(),
        timestamp_ms: None,
    })
}
