//! FindCoordinator.

use std::sync::Arc;

use quipu_broker::{BrokerError, Reason};
use quipu_model::{NodeId, TransactionalId, acl::Operation};

use super::{
    api_error,
    groups::authorized_group,
    metadata::{Endpoint, endpoints},
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            find_coordinator_request::FindCoordinatorRequest,
            find_coordinator_response::{Coordinator, FindCoordinatorResponse},
        },
    },
};

/// The types of keys: the id of a group or of a transaction.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
/// The first version in which a request can contain several keys.
const BATCH_MIN_VERSION: i16 = 4;

pub(crate) async fn find_coordinator(
    client: &Arc<Client>,
    request: FindCoordinatorRequest,
    version: i16,
) -> FindCoordinatorResponse {
    let keys = match version < BATCH_MIN_VERSION {
        true => vec![request.key],
        false => request.coordinator_keys,
    };
    let mut coordinators = Vec::with_capacity(keys.len());
    for key in keys {
        let found = match request.key_type {
            GROUP => find_group_coordinator(client, &key).await,
            TRANSACTION => find_transaction_coordinator(client, &key).await,
            _ => Err((
                ErrorCode::InvalidRequest,
                "only groups and transactions have coordinators".to_owned(),
            )),
        };
        coordinators.push(coordinator(key, found));
    }
    if version >= BATCH_MIN_VERSION {
        return FindCoordinatorResponse {
            coordinators,
            ..FindCoordinatorResponse::default()
        };
    }
    let only = coordinators.pop().unwrap_or_default();
    FindCoordinatorResponse {
        error_code: only.error_code,
        error_message: only.error_message,
        node_id: only.node_id,
        host: only.host,
        port: only.port,
        ..FindCoordinatorResponse::default()
    }
}

async fn find_group_coordinator(client: &Arc<Client>, group: &str) -> Result<Endpoint, ApiError> {
    let group = authorized_group(client, Operation::Describe, group)?;
    let node = client.session.groups().find_coordinator(&group).await;
    let node = node.map_err(|error| (ErrorCode::CoordinatorNotAvailable, error.to_string()))?;
    endpoint(client, node)
}

async fn find_transaction_coordinator(client: &Client, id: &str) -> Result<Endpoint, ApiError> {
    let id = TransactionalId::new(id).map_err(|error| api_error(BrokerError::from(error)))?;
    match client
        .session
        .transactions()
        .find_transaction_coordinator(&id)
        .await
    {
        Ok(node) => endpoint(client, node.id),
        Err(error) if error.reason == Reason::TransactionalIdForbidden => Err(api_error(error)),
        Err(error) => Err((ErrorCode::CoordinatorNotAvailable, error.message)),
    }
}

fn endpoint(client: &Client, node: NodeId) -> Result<Endpoint, ApiError> {
    let mut up = endpoints(&client.session.cluster().describe()).into_iter();
    let found = up.find(|endpoint| endpoint.id == super::broker_id(node));
    found.ok_or_else(|| {
        let message = format!("node {node}, the coordinator, is not available");
        (ErrorCode::CoordinatorNotAvailable, message)
    })
}

fn coordinator(key: Text, found: Result<Endpoint, ApiError>) -> Coordinator {
    match found {
        Ok(endpoint) => Coordinator {
            key,
            node_id: endpoint.id,
            host: endpoint.host,
            port: endpoint.port,
            error_message: None,
            ..Coordinator::default()
        },
        Err((error, message)) => Coordinator {
            key,
            node_id: -1,
            port: -1,
            error_code: error.code(),
            error_message: Some(message.into()),
            ..Coordinator::default()
        },
    }
}
