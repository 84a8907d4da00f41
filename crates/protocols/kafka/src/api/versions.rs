//! ApiVersions.

use std::net::SocketAddr;

use quipu_broker::api::BrokerApi;
use quipu_transport::LogLimit;
use tokio::time::Instant;

use super::broker_id;
use crate::{
    error::ErrorCode,
    wire::{
        Text,
        messages::{
            api_versions_request::ApiVersionsRequest,
            api_versions_response::{
                ApiVersion, ApiVersionsResponse, FinalizedFeatureKey, SupportedFeatureKey,
            },
            produce_request::ProduceRequest,
        },
    },
};

/// The node id in requests that do not name a broker.
const UNKNOWN_NODE: i32 = -1;

/// Marks a request whose version is not supported. No client can have this name.
const UNSUPPORTED_VERSION_MARKER: &str = "\0";

/// The features and levels that announce support for groups in which the coordinator assigns the
/// partitions, and for share groups.
const FEATURES: [(&str, i16); 3] = [
    ("group.version", 1),
    ("share.version", 2),
    // Clients use a new epoch for each transaction (KIP-890).
    ("transaction.version", 2),
];

/// The request needs no authentication, so the log is limited.
static WRONG_DESTINATIONS: LogLimit = LogLimit::new();

/// Creates the request that represents an unsupported version.
pub(crate) fn unsupported_version_request() -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: Text::from(UNSUPPORTED_VERSION_MARKER),
        ..ApiVersionsRequest::default()
    }
}

/// Checks that the client is connected to the intended broker, if the request names one (KIP-1242).
/// An address can lead to another broker or cluster than the client expects, for example after the
/// data was deleted.
///
/// # Errors
/// Returns `REBOOTSTRAP_REQUIRED` for another broker or cluster. The client then starts again from
/// its bootstrap servers.
fn check_destination(api: &BrokerApi, request: &ApiVersionsRequest) -> Result<(), ErrorCode> {
    let (cluster, node) = match (&request.cluster_id, request.node_id) {
        (None, UNKNOWN_NODE) => return Ok(()),
        (None, _) | (_, UNKNOWN_NODE) => return Err(ErrorCode::InvalidRequest),
        (Some(cluster), node) => (cluster, node),
    };
    // The cluster has no id until its first nodes have formed it.
    let is_other = api
        .cluster_id()
        .is_some_and(|own| **cluster != own.to_string());
    match is_other || node != broker_id(api.node()) {
        true => Err(ErrorCode::RebootstrapRequired),
        false => Ok(()),
    }
}

/// `supported` contains the API key, the first version and the last version of each request.
pub(crate) fn api_versions(
    api: &BrokerApi,
    peer: SocketAddr,
    request: &ApiVersionsRequest,
    supported: &[(i16, i16, i16)],
) -> ApiVersionsResponse {
    if let Err(error) = check_destination(api, request) {
        if WRONG_DESTINATIONS.allows(Instant::now()) {
            let cluster_id = format!("{:.64}", request.cluster_id.as_deref().unwrap_or_default());
            tracing::info!(
                %peer, ?cluster_id, node = request.node_id,
                "a Kafka client expects another broker: it must reconnect to its bootstrap servers"
            );
        }
        return ApiVersionsResponse {
            error_code: error.code(),
            ..ApiVersionsResponse::default()
        };
    }
    let error = match &*request.client_software_name {
        UNSUPPORTED_VERSION_MARKER => ErrorCode::UnsupportedVersion,
        "" => ErrorCode::None,
        name => {
            let version = &*request.client_software_version;
            tracing::debug!(%peer, client_software_name = name, client_software_version = version, "a Kafka client connected");
            ErrorCode::None
        }
    };
    let api_keys = supported.iter().map(|(key, first, last)| ApiVersion {
        api_key: *key,
        // If version 0 is missing, librdkafka assumes that the broker does not support compression.
        min_version: if *key == ProduceRequest::KEY {
            0
        } else {
            *first
        },
        max_version: *last,
    });
    ApiVersionsResponse {
        error_code: error.code(),
        api_keys: api_keys.collect(),
        ..features()
    }
}

/// Returns a response that has only the features.
fn features() -> ApiVersionsResponse {
    let supported = FEATURES.iter().map(|&(name, level)| SupportedFeatureKey {
        name: name.into(),
        min_version: level,
        max_version: level,
    });
    let finalized = FEATURES.iter().map(|&(name, level)| FinalizedFeatureKey {
        name: name.into(),
        max_version_level: level,
        min_version_level: level,
    });
    ApiVersionsResponse {
        supported_features: supported.collect(),
        // Java ignores changed features unless their epoch has grown.
        finalized_features_epoch: 1,
        finalized_features: finalized.collect(),
        ..ApiVersionsResponse::default()
    }
}
