//! A producer that stays connected while a test changes the cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use quipu_client::{Client, ClientConfig, Credentials, ProducerConfig, Record, TlsConfig};
use tokio::{runtime::Runtime, task::JoinHandle};

use super::site::{Site, eventually};

const SEND_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Progress {
    acknowledged: AtomicU64,
    is_stopping: AtomicBool,
}

/// Writes consecutive numbers to a topic.
pub(crate) struct Load {
    topic: &'static str,
    progress: Arc<Progress>,
    task: JoinHandle<Result<()>>,
    runtime: Runtime,
}

impl Load {
    /// Without a user, the producer connects in plaintext.
    pub(crate) fn start(site: &Site, topic: &'static str, user: Option<&str>) -> Result<Self> {
        let mut config = ClientConfig::new(&site.brokers);
        if let Some(user) = user {
            let password = site.read(&format!("{user}.password"))?;
            config.tls = Some(TlsConfig::from_dir(site.path("certs")));
            config.credentials = Some(Credentials::password(user, password));
        }
        let (runtime, progress) = (Runtime::new()?, Arc::default());
        let task = runtime.spawn(produce(config, topic, Arc::clone(&progress)));
        let load = Self {
            topic,
            progress,
            task,
            runtime,
        };
        load.advance().map(|()| load)
    }

    /// Waits for ten more acknowledgements. If the producer fails, [`Load::verify`] reports why.
    pub(crate) fn advance(&self) -> Result<()> {
        let goal = self.progress.acknowledged.load(SeqCst) + 10;
        eventually(|| {
            ensure!(self.progress.acknowledged.load(SeqCst) >= goal || self.task.is_finished());
            Ok(())
        })
    }

    /// Stops the producer. Checks that no write failed, and that the topic has each number once.
    pub(crate) fn verify(self, site: &Site, login: &str) -> Result<()> {
        self.advance()?;
        self.progress.is_stopping.store(true, SeqCst);
        self.runtime.block_on(self.task)??;
        let output = site.run(login, &format!("consume {} --format raw", self.topic))?;
        let mut numbers = output
            .lines()
            .map(str::parse)
            .collect::<Result<Vec<u64>, _>>()?;
        numbers.sort_unstable();
        assert_eq!(
            numbers,
            Vec::from_iter(0..self.progress.acknowledged.load(SeqCst))
        );
        Ok(())
    }
}

async fn produce(config: ClientConfig, topic: &str, progress: Arc<Progress>) -> Result<()> {
    let client = Client::connect(config).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    while !progress.is_stopping.load(SeqCst) {
        let number = progress.acknowledged.load(SeqCst).to_string();
        producer.send(Record::new(topic).value(number)).await?;
        progress.acknowledged.fetch_add(1, SeqCst);
        tokio::time::sleep(SEND_INTERVAL).await;
    }
    Ok(())
}
