//! The addresses of the source's brokers, and an idle connection to each.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use quipu_broker::mirror::{Answer, BrokerId, MirrorAccess, MirrorSource, SourceErrorKind};
use tokio::time::Instant;

use super::{
    codec::Request,
    connection::Connection,
    dialer::Dialer,
    errors::{Result, advise, malformed, refused, unavailable},
};
use crate::wire::messages::metadata_response::MetadataResponseBroker;

/// It bounds the connections that an answer of the source can cause.
const MAX_BROKERS: usize = 1000;
const MAX_HOST_BYTES: usize = 255;
/// The brokers take turns to answer for the cluster, because one that is cut off has an old view.
const TURN_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Brokers {
    pub(super) dialer: Dialer,
    bootstrap: Vec<String>,
    advertised: Mutex<BTreeMap<BrokerId, String>>,
    /// A call takes its connection out, so that a cancelled call closes it.
    idle: Mutex<BTreeMap<String, Connection>>,
    created: Instant,
}

impl Brokers {
    pub(super) fn new(source: &MirrorSource, access: &MirrorAccess) -> Result<Self> {
        let addresses = &source.addresses;
        if !(1..=MAX_BROKERS).contains(&addresses.len())
            || !addresses.iter().all(|it| is_address(it))
        {
            // A mistaken URL can contain a password, so the error does not repeat it.
            return Err(refused(
                "an address of the source is invalid: use HOST:PORT, such as kafka-1:9092",
            ));
        }
        Ok(Self {
            dialer: Dialer::new(source, access)?,
            bootstrap: addresses.clone(),
            advertised: Mutex::default(),
            idle: Mutex::default(),
            created: Instant::now(),
        })
    }

    /// Replaces the known brokers.
    pub(super) fn learn(&self, brokers: &[MetadataResponseBroker]) -> Result<()> {
        if brokers.is_empty() {
            return Err(unavailable("the source has no active broker"));
        }
        let entry = |broker: &MetadataResponseBroker| {
            let (host, port) = (broker.host.trim_matches(['[', ']']), broker.port);
            match host.contains(':') {
                true => (broker.node_id, format!("[{host}]:{port}")),
                false => (broker.node_id, format!("{host}:{port}")),
            }
        };
        let advertised: BTreeMap<_, _> = brokers.iter().map(entry).collect();
        if advertised.len() > MAX_BROKERS || !advertised.values().all(|it| is_address(it)) {
            return Err(malformed(format!(
                "the source advertises an invalid address or more than {MAX_BROKERS} brokers: check its advertised.listeners"
            )));
        }
        self.idle
            .lock()
            .retain(|address, _| advertised.values().any(|it| it == address));
        *self.advertised.lock() = advertised;
        Ok(())
    }

    pub(super) fn ids(&self) -> Vec<BrokerId> {
        self.advertised.lock().keys().copied().collect()
    }

    pub(super) fn address(&self, broker: BrokerId) -> Result<String> {
        let address = self.advertised.lock().get(&broker).cloned();
        address.ok_or_else(|| unavailable(format!("broker {broker} of the source is down")))
    }

    pub(super) async fn connect(&self, address: &str) -> Result<Connection> {
        let is_given = self.bootstrap.iter().any(|it| it == address);
        self.dialer
            .connect(address)
            .await
            .map_err(|error| match error.kind {
                SourceErrorKind::Unavailable if !is_given => advise(
                    error,
                    "the source advertises this address for a broker, so each node must reach it",
                ),
                _ => error,
            })
    }

    pub(super) async fn call<R: Request>(
        &self,
        broker: BrokerId,
        request: &R,
    ) -> Result<R::Response> {
        self.call_at(&self.address(broker)?, request).await
    }

    /// Asks the broker whose turn it is, or else the first one that accepts a connection.
    pub(super) async fn call_any<R: Request>(&self, request: &R) -> Result<R::Response> {
        let ids = self.ids();
        let turn = (self.created.elapsed().as_secs() / TURN_INTERVAL.as_secs()) as usize;
        if let Some(index) = turn.checked_rem(ids.len())
            && let Ok(response) = self.call(ids[index], request).await
        {
            return Ok(response);
        }
        self.call_on(self.connect_any().await?, request).await
    }

    fn connect_any(&self) -> Answer<'_, Connection> {
        let mut addresses: BTreeSet<_> = self.advertised.lock().values().cloned().collect();
        addresses.extend(self.bootstrap.iter().cloned());
        Box::pin(async move {
            let mut attempts: FuturesUnordered<_> =
                addresses.iter().map(|it| self.dialer.connect(it)).collect();
            let mut failure = unavailable("the source has no address");
            while let Some(attempt) = attempts.next().await {
                match attempt {
                    Ok(connection) => return Ok(connection),
                    // A refusal says more than a broker that is down.
                    Err(error) if failure.kind == SourceErrorKind::Unavailable => failure = error,
                    Err(_) => {}
                }
            }
            Err(failure)
        })
    }

    async fn call_at<R: Request>(&self, address: &str, request: &R) -> Result<R::Response> {
        let idle = self.idle.lock().remove(address);
        if let Some(connection) = idle {
            match self.call_on(connection, request).await {
                // The broker may have closed the idle connection.
                Err(error) if error.kind == SourceErrorKind::Unavailable => {}
                answered => return answered,
            }
        }
        self.call_on(self.connect(address).await?, request).await
    }

    async fn call_on<R: Request>(
        &self,
        mut connection: Connection,
        request: &R,
    ) -> Result<R::Response> {
        self.dialer.renew(&mut connection).await?;
        let response = connection.call(request).await?;
        self.idle
            .lock()
            .insert(connection.address.clone(), connection);
        Ok(response)
    }
}

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        (1..=MAX_HOST_BYTES).contains(&host.len())
            && host
                .bytes()
                .all(|it| it.is_ascii_alphanumeric() || b".-_:[]%".contains(&it))
            && port.parse::<NonZeroU16>().is_ok()
    })
}
