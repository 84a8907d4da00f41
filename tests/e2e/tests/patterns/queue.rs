use std::sync::Arc;

use anyhow::Result;
use futures::future::try_join_all;
use quipu_client::{Client, NewMessage, Queue, Work, Worker, WorkerConfig};
use tokio::sync::mpsc;

/// Runs a hundred jobs with two workers. Returns the jobs in the order in which they were done.
pub async fn run(client: &Client) -> Result<Vec<String>> {
    let (done, mut finished) = mpsc::unbounded_channel();
    let mut workers = Vec::new();
    for _ in 0..2 {
        let done = done.clone();
        // Workers of the same group share the jobs. The first one creates the queue.
        let config = WorkerConfig::new("jobs", "jobs");
        let worker = Worker::start(client, config, move |work: Arc<Work>| {
            let done = done.clone();
            async move {
                let job = work.record.value.as_deref().unwrap_or_default();
                // After an error, the job would be retried later and finally become a dead letter.
                done.send(String::from_utf8(job.to_vec())?)?;
                Ok(())
            }
        });
        workers.push(worker.await?);
    }

    let queue = Queue::new(client, "jobs");
    let mut deliveries = Vec::new();
    for number in 0..100 {
        let job = NewMessage::new(format!("job {number}"));
        // `enqueue` allows many messages in flight. `send` would wait for each acknowledgement.
        deliveries.push(queue.enqueue(job).await?);
    }
    // A job is stored when its delivery succeeds.
    try_join_all(deliveries).await?;

    let mut jobs = Vec::new();
    while jobs.len() < 100
        && let Some(job) = finished.recv().await
    {
        jobs.push(job);
    }
    for worker in workers {
        worker.close().await?;
    }
    Ok(jobs)
}
