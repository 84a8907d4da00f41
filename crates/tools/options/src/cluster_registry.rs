//! The schema registry of the cluster, as a source for decoders.

use std::sync::Arc;

use quipu_client::{Client, SchemaRegistry};
use quipu_resolver::{Forbidden, Lookup, Registry, SchemaKey, SchemaSource};

/// Sends no request before a record names a schema.
pub fn cluster_registry(client: &Client) -> Arc<Registry> {
    Arc::new(Registry::of_cluster(Box::new(Brokers(client.schemas()))))
}

#[derive(Debug)]
struct Brokers(SchemaRegistry);

impl SchemaSource for Brokers {
    fn get<'a>(&'a self, key: &'a SchemaKey) -> Lookup<'a> {
        Box::pin(async move {
            let found = match key {
                SchemaKey::Id(id) => self.0.by_id(*id).await,
                SchemaKey::Guid(guid) => self.0.by_guid(&guid.to_string()).await,
                SchemaKey::Version(subject, number) => self.0.version(subject, Some(*number)).await,
            };
            match found {
                Err(error) if error.is_forbidden() => Err(Forbidden(error.to_string()).into()),
                found => Ok(found?.map(Into::into)),
            }
        })
    }
}
