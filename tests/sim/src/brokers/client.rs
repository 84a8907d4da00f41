//! Sends the requests of a client to a broker.

use std::{net::Ipv4Addr, time::Duration};

use quipu_broker::{
    BrokerError, Outcome, Reason,
    api::{Fetch, Origin, Session},
};
use quipu_model::{
    Isolation, NodeId, Offset, PartitionId,
    batch::{Record, split_batches},
};
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_INTERVAL, PROGRESS_TIMEOUT};
use crate::{
    cluster::Cluster,
    invariants::{Violation, violated},
    rng::Rng,
};

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) type Result<T, E = BrokerError> = std::result::Result<T, E>;

pub(super) fn error(outcome: Outcome, message: impl ToString) -> BrokerError {
    BrokerError {
        outcome,
        ..BrokerError::new(Reason::TimedOut, message.to_string())
    }
}

pub(super) struct Client {
    pub(super) cluster: Cluster,
    pub(super) rng: Rng,
}

/// The committed records of a partition.
pub(super) struct Contents {
    pub(super) records: Vec<Record>,
    pub(super) has_open_transaction: bool,
}

impl Client {
    pub(super) fn fork(&mut self) -> Self {
        Self {
            cluster: self.cluster.clone(),
            rng: Rng::new(self.rng.next()),
        }
    }

    pub(super) fn any_node(&mut self) -> NodeId {
        *self.rng.pick(&self.cluster.nodes)
    }

    /// Waits between two requests, for longer while the cluster is to be idle.
    pub(super) async fn pause(&mut self, milliseconds: std::ops::Range<u64>) {
        loop {
            sleep(self.rng.millis(milliseconds.clone())).await;
            if !self.cluster.stays_idle(&mut self.rng) {
                return;
            }
        }
    }

    /// Returns a session without any network in between.
    pub(super) fn session(&self, node: NodeId) -> Result<Session> {
        let down = || error(Outcome::Definite, "the node is down");
        let api = self.cluster.broker(node).ok_or_else(down)?.parts.api();
        let origin = Origin::plaintext(Ipv4Addr::LOCALHOST.into());
        Ok(api.session(
            api.authenticator(origin).without_credentials()?,
            "simulator",
        ))
    }

    /// Runs a request on a node. The request and its response can be lost.
    pub(super) async fn on<T, F>(
        &self,
        node: NodeId,
        request: impl FnOnce(Session) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let network = &self.cluster.network;
        let unknown = |cause| error(Outcome::Indefinite, cause);
        let transmit = || timeout(POLL_INTERVAL * 5, network.transmit_from_client(node));
        transmit()
            .await
            .map_err(|_| unknown("the request is lost"))?;
        let (boot, session) = (network.boot(node), self.session(node)?);
        let result = timeout(REQUEST_TIMEOUT, request(session)).await;
        if network.boot(node) != boot {
            return Err(unknown("the node has stopped"));
        }
        transmit()
            .await
            .map_err(|_| unknown("the response is lost"))?;
        result.map_err(|_| unknown("the request timed out"))?
    }

    pub(super) async fn leader(&mut self, topic: &str, partition: PartitionId) -> Result<NodeId> {
        let node = self.any_node();
        let describe = async |session: Session| session.topics().describe_topic(topic);
        let (_, partitions) = self.on(node, describe).await?;
        let leader = partitions
            .get(partition.get() as usize)
            .and_then(|it| it.leader.as_ref());
        Ok(leader
            .ok_or_else(|| error(Outcome::Definite, "no leader"))?
            .id)
    }

    /// Repeats a step on a cluster without faults. Its last error violates the invariant.
    pub(super) async fn until<T>(
        &mut self,
        invariant: &'static str,
        mut step: impl AsyncFnMut(&mut Self) -> Result<T>,
    ) -> Result<T, Violation> {
        let deadline = Instant::now() + PROGRESS_TIMEOUT;
        loop {
            match step(self).await {
                Ok(result) => return Ok(result),
                Err(error) if Instant::now() > deadline => {
                    return violated(invariant, error.message);
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Reads a partition from its leader, as a consumer with `read_committed` does.
    pub(super) async fn read(&mut self, topic: &str, partition: PartitionId) -> Result<Contents> {
        let leader = self.leader(topic, partition).await?;
        let session = self.session(leader)?;
        let (mut records, mut offset) = (Vec::new(), Offset::ZERO);
        loop {
            let fetch = Fetch {
                waits_for_bucket: true,
                rack: "",
                topic,
                partition,
                offset,
                isolation: Isolation::ReadCommitted,
                max_bytes: Fetch::MAX_BYTES,
                min_bytes: 0,
                max_wait: Duration::ZERO,
            };
            let fetched = session.records().fetch(fetch).await?;
            for batch in split_batches(fetched.batches.clone()) {
                let batch = batch?;
                let header = batch.header();
                let is_aborted = fetched.aborted.iter().any(|it| {
                    it.producer == header.producer_id
                        && (it.first_offset..it.marker_offset).contains(&header.base_offset)
                });
                if !is_aborted && !header.is_control() {
                    records.extend(batch.records()?.collect::<Result<Vec<_>, _>>()?);
                }
            }
            if fetched.next_offset == offset {
                let has_open_transaction = fetched.last_stable_offset < fetched.high_watermark;
                return Ok(Contents {
                    records,
                    has_open_transaction,
                });
            }
            offset = fetched.next_offset;
        }
    }
}

/// Returns the number that the simulator has stored as the value of a record.
pub(super) fn number(record: &Record) -> Option<usize> {
    str::from_utf8(record.value.as_deref()?).ok()?.parse().ok()
}
