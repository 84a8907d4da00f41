//! The state of the console, and the context of one request.

use std::sync::Arc;

use axum::extract::FromRequestParts;
use http::{header::AUTHORIZATION, request::Parts};
use quipu_client::{
    Admin, Client,
    monitor::{Report, Statistics, StatisticsQuery},
};
use quipu_model::acl::Principal;
use quipu_notation::Owners;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::{
    config::{ConsoleConfig, Mode},
    connections::{Connection, Connections},
    error::{Error, Result},
    params::Params,
};

/// Each reader can hold a few batches in memory.
const MAX_READERS: usize = 4;

#[derive(Debug)]
pub(crate) struct Console {
    pub(crate) config: ConsoleConfig,
    pub(crate) release: &'static str,
    connections: Connections,
    readers: Semaphore,
}

impl Console {
    pub(crate) fn new(config: ConsoleConfig, release: &'static str) -> Self {
        Self {
            config,
            release,
            connections: Connections::default(),
            readers: Semaphore::new(MAX_READERS),
        }
    }
}

/// A request with its query and the connection of its user.
#[derive(Clone, Debug)]
pub(crate) struct Visit {
    pub(crate) console: Arc<Console>,
    pub(crate) connection: Arc<Connection>,
    pub(crate) params: Params,
    /// `None` on an insecure node.
    pub(crate) user: Option<Principal>,
}

impl FromRequestParts<Arc<Console>> for Visit {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, console: &Arc<Console>) -> Result<Self> {
        let authorization = parts.headers.get(AUTHORIZATION);
        let connection = console
            .connections
            .get(&console.config.cluster, authorization);
        Ok(Self {
            console: Arc::clone(console),
            connection: connection.await?,
            params: Params::decode(parts.uri.query().unwrap_or("").as_bytes()),
            user: parts.extensions.get().cloned(),
        })
    }
}

impl Visit {
    pub(crate) fn client(&self) -> &Client {
        &self.connection.client
    }

    pub(crate) fn admin(&self) -> Admin {
        self.client().admin()
    }

    /// A missing right only leaves the warnings out.
    pub(crate) async fn warnings(&self, topic: &str) -> Vec<String> {
        let operations = self.client().operations();
        let reviewed = operations.review_topic(topic, [].into()).await;
        reviewed.unwrap_or_default()
    }

    pub(crate) async fn owners(&self) -> Result<Owners> {
        Ok(Owners::read(self.client()).await?)
    }

    pub(crate) fn allows(&self, mode: Mode) -> bool {
        self.console.config.mode >= mode
    }

    /// Checks that the console may show records, and waits for a turn to read them.
    pub(crate) async fn reader(&self) -> Result<SemaphorePermit<'_>> {
        self.console.config.require(Mode::Read)?;
        let permit = self.console.readers.acquire().await;
        permit.map_err(Error::unavailable)
    }

    /// Returns the figures of the cluster. A name that is not empty selects one topic or group.
    pub(crate) async fn statistics(&self, topic: &str, group: &str) -> Result<Statistics> {
        Ok(self.report(topic, group).await?.statistics)
    }

    pub(crate) async fn report(&self, topic: &str, group: &str) -> Result<Report> {
        let query = StatisticsQuery {
            topic: topic.to_owned(),
            group: group.to_owned(),
        };
        Ok(self.client().monitor().report(&query).await?)
    }
}
