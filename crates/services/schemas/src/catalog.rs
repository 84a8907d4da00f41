//! The state machine that stores the registry.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use prost::Message as _;
use quipu_coordinator::{DecodeError, EffectsOf, Now, StateMachine, StoredRecord, TopicsView};
use quipu_metadata::{BrokerError, Metadata, MetadataImage};
use quipu_model::PartitionKey;
use quipu_node::{
    Catalog, CatalogReply, CatalogRequest, Journal, PeerChannel, PeerReply, detached,
};
use quipu_proto::{
    internal::v1::SchemaEntry,
    peer::v1::{
        CreateSchemasTopic, SchemaChange, SchemaCommand, SyncSchemasRequest,
        change_request::Change, schema_catalog_client::SchemaCatalogClient,
    },
};

use crate::{
    ids::{History, SCHEMAS_KEY},
    registry::Registry,
};

pub(crate) struct SchemaCatalog {
    metadata: Arc<Metadata>,
    registry: Registry,
    journal: Journal<SchemaChange>,
}

impl SchemaCatalog {
    pub(crate) fn new(metadata: &Arc<Metadata>) -> Self {
        Self {
            metadata: Arc::clone(metadata),
            registry: Registry::default(),
            journal: Journal::new(rand::random::<u64>().max(1)),
        }
    }
}

pub(crate) struct Stored(pub(crate) SchemaChange);

impl StoredRecord for Stored {
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>) {
        let value = self.0.entry.as_ref().map(SchemaEntry::encode_to_vec);
        (self.0.key.clone().into_bytes(), value)
    }

    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError> {
        let key = String::from_utf8(key.ok_or(DecodeError::MissingKey)?.to_vec());
        let key = key.map_err(|_| DecodeError::InvalidField("the key"))?;
        let entry = value.map(SchemaEntry::decode).transpose()?;
        if entry.as_ref().is_some_and(|it| it.kind.is_none()) {
            return Err(DecodeError::UnknownKeyKind);
        }
        Ok((!key.is_empty()).then_some(Self(SchemaChange { key, entry })))
    }
}

impl StateMachine for SchemaCatalog {
    type Record = Stored;
    type Reply = Infallible;
    type Notification = ();

    fn replay(&mut self, Stored(change): Stored) {
        self.registry.set(change);
    }

    fn on_loaded(&mut self, _: Now, _: Arc<TopicsView>, _: &mut EffectsOf<Self>) {}

    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut EffectsOf<Self>) {}

    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    fn tick(&mut self, _: Now, _: &mut EffectsOf<Self>) {}
}

impl Catalog for SchemaCatalog {
    type Command = SchemaCommand;
    type Change = SchemaChange;
    type Contents = Registry;

    const NAME: &'static str = "the schema registry";
    const TOPIC: &'static str = MetadataImage::SCHEMAS_TOPIC;
    const KEY: PartitionKey = SCHEMAS_KEY;

    fn creation() -> Change {
        Change::CreateSchemasTopic(CreateSchemasTopic {})
    }

    fn execute(
        &mut self,
        _: Now,
        command: SchemaCommand,
        effects: &mut EffectsOf<Self>,
    ) -> Result<bool, BrokerError> {
        let history = History::of(&self.metadata.image());
        let Some(Ok(changes)) = command.kind.map(|it| self.registry.plan(&it, &history)) else {
            return Ok(false);
        };
        for change in changes.into_iter().map(detached) {
            self.registry.set(change.clone());
            self.journal.push(change.clone(), change.encoded_len());
            effects.records.push(Stored(change));
            effects.notifications.resize(1, ());
        }
        Ok(true)
    }

    fn journal(&self) -> &Journal<SchemaChange> {
        &self.journal
    }

    fn entries(&self) -> Vec<SchemaChange> {
        self.registry.entries()
    }

    fn update(registry: &mut Registry, changes: Vec<SchemaChange>, is_complete: bool) {
        if is_complete {
            *registry = Registry::default();
        }
        changes.into_iter().for_each(|it| registry.set(it));
    }

    fn send(
        channel: PeerChannel,
        request: CatalogRequest<SchemaCommand>,
    ) -> BoxFuture<'static, PeerReply<CatalogReply<SchemaChange>>> {
        let request = SyncSchemasRequest {
            known: Some(request.known),
            waits: request.waits,
            command: request.command,
        };
        Box::pin(async move {
            let mut client =
                SchemaCatalogClient::new(channel).max_decoding_message_size(usize::MAX);
            let response = client.sync_schemas(request).await?.into_inner();
            let reply = CatalogReply {
                is_refused: response.is_refused,
                version: response.version.unwrap_or_default(),
                is_complete: response.is_complete,
                changes: response.changes,
                leases_ms: Default::default(),
            };
            Ok(response.error.map_or(Ok(reply), |it| Err(it.into())))
        })
    }
}
