//! DescribeClientQuotas and AlterClientQuotas.

use std::sync::Arc;

use quipu_broker::api::{ConnectionQuota, Quota, QuotaChange, QuotaUser, RequestQuota, Resource};
use quipu_model::acl::Operation;

use super::api_error;
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            alter_client_quotas_request::{AlterClientQuotasRequest, EntryData, OpData},
            alter_client_quotas_response::{
                AlterClientQuotasResponse, EntityData as AlteredEntity, EntryData as Altered,
            },
            describe_client_quotas_request::{ComponentData, DescribeClientQuotasRequest},
            describe_client_quotas_response::{
                DescribeClientQuotasResponse, EntityData as DescribedEntity,
                EntryData as Described, ValueData,
            },
        },
    },
};

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";
const MATCH_NAME: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;
const PRODUCER_BYTE_RATE: &str = "producer_byte_rate";
const CONSUMER_BYTE_RATE: &str = "consumer_byte_rate";
const REQUEST_PERCENTAGE: &str = "request_percentage";
const CONNECTION_CREATION_RATE: &str = "connection_creation_rate";
/// The microseconds per second in one percent of a core.
const MICROS_PER_PERCENT: f64 = 10_000.0;
/// Above this limit, floating-point numbers do not represent all whole numbers exactly.
const MAX_EXACT_RATE: f64 = (1u64 << 53) as f64;

fn invalid_request(line: String) -> ApiError {
    (ErrorCode::InvalidRequest, line)
}

/// Shortens text from a request, so that an error message fits on a line.
fn truncate(text: &str) -> String {
    text.chars().take(64).collect()
}

pub(crate) async fn describe_client_quotas(
    client: &Arc<Client>,
    request: DescribeClientQuotasRequest,
    _version: i16,
) -> DescribeClientQuotasResponse {
    match matching_quotas(client, &request) {
        Ok(entries) => DescribeClientQuotasResponse {
            error_message: None,
            entries: Some(entries),
            ..DescribeClientQuotasResponse::default()
        },
        Err((error, line)) => DescribeClientQuotasResponse {
            error_code: error.code(),
            error_message: Some(line.into()),
            entries: None,
            ..DescribeClientQuotasResponse::default()
        },
    }
}

fn matching_quotas(
    client: &Client,
    request: &DescribeClientQuotasRequest,
) -> Result<Vec<Described>, ApiError> {
    let cluster = client.session.cluster();
    let quotas = cluster.quotas().map_err(api_error)?.into_iter();
    let of_addresses = cluster.connection_quotas().map_err(api_error)?.into_iter();
    check_filter(request)?;
    let of_addresses = of_addresses.filter(|it| matches(request, &[(IP, it.address.as_deref())]));
    let of_addresses = of_addresses.map(|quota| Described {
        entity: vec![DescribedEntity {
            entity_type: IP.into(),
            entity_name: quota.address.map(Text::from),
        }],
        values: vec![ValueData {
            key: CONNECTION_CREATION_RATE.into(),
            value: quota.connections_per_second as f64,
        }],
    });
    let quotas = quotas.filter(|quota| is_selected(request, quota));
    Ok(quotas.map(described).chain(of_addresses).collect())
}

/// Returns the types and names of a quota's entity. The name of a default is `None`.
fn entity(quota: &Quota) -> impl Iterator<Item = (&str, Option<&str>)> {
    let user = quota.user.as_ref();
    let has_client_id = user.is_none_or(|user| user.per_client_id);
    let client_id = has_client_id.then_some((CLIENT_ID, quota.client_id.as_deref()));
    user.map(|user| (USER, user.name.as_deref()))
        .into_iter()
        .chain(client_id)
}

/// Returns whether a quota matches all components of a valid filter. A strict filter also excludes
/// quotas with other entity types.
fn is_selected(request: &DescribeClientQuotasRequest, quota: &Quota) -> bool {
    matches(request, &entity(quota).collect::<Vec<_>>())
}

fn matches(request: &DescribeClientQuotasRequest, entity: &[(&str, Option<&str>)]) -> bool {
    let matches = |component: &ComponentData| {
        entity.iter().any(|&(kind, name)| {
            kind == &*component.entity_type
                && (component.match_type == MATCH_ANY || component.r#match.as_deref() == name)
        })
    };
    request.components.iter().all(matches)
        && (!request.strict || entity.len() == request.components.len())
}

/// Checks the filter of a request.
///
/// # Errors
/// Returns an error if the request is contradictory or contains an unknown entity type.
fn check_filter(request: &DescribeClientQuotasRequest) -> Result<(), ApiError> {
    for component in &request.components {
        let kind = &*component.entity_type;
        if ![USER, CLIENT_ID, IP].contains(&kind) {
            let line = format!(
                "{:?} is not a supported entity type: use {USER}, {CLIENT_ID} or {IP}",
                truncate(kind)
            );
            return Err((ErrorCode::UnsupportedVersion, line));
        }
        let components = request.components.iter();
        if components.filter(|it| &*it.entity_type == kind).count() > 1 {
            return Err(invalid_request(format!("{kind} occurs more than once")));
        }
        match (component.match_type, &component.r#match) {
            (MATCH_NAME, Some(_)) | (MATCH_DEFAULT | MATCH_ANY, None) => {}
            (kind, _) => {
                let line = format!("match type {kind} is unknown or does not fit the match value");
                return Err(invalid_request(line));
            }
        }
    }
    Ok(())
}

fn described(quota: Quota) -> Described {
    let value = |key: &str, rate: Option<u64>| {
        rate.map(|rate| ValueData {
            key: key.into(),
            value: rate as f64,
        })
    };
    let values = [
        value(PRODUCER_BYTE_RATE, quota.produce_bytes_per_second),
        value(CONSUMER_BYTE_RATE, quota.fetch_bytes_per_second),
        value(REQUEST_PERCENTAGE, quota.request_micros_per_second).map(|it| ValueData {
            value: it.value / MICROS_PER_PERCENT,
            ..it
        }),
    ];
    Described {
        entity: entity(&quota)
            .map(|(kind, name)| DescribedEntity {
                entity_type: kind.into(),
                entity_name: name.map(Text::from),
            })
            .collect(),
        values: values.into_iter().flatten().collect(),
    }
}

pub(crate) async fn alter_client_quotas(
    client: &Arc<Client>,
    request: AlterClientQuotasRequest,
    _version: i16,
) -> AlterClientQuotasResponse {
    let mut entries = Vec::with_capacity(request.entries.len());
    for entry in request.entries {
        let (error_code, error_message) = match alter(client, &entry, request.validate_only).await {
            Ok(()) => (ErrorCode::None, None),
            Err((error, line)) => (error, Some(Text::from(line))),
        };
        let entity = entry.entity.into_iter();
        entries.push(Altered {
            error_code: error_code.code(),
            error_message,
            entity: entity
                .map(|entity| AlteredEntity {
                    entity_type: entity.entity_type,
                    entity_name: entity.entity_name,
                })
                .collect(),
        });
    }
    AlterClientQuotasResponse {
        entries,
        ..AlterClientQuotasResponse::default()
    }
}

async fn alter(client: &Client, entry: &EntryData, validate_only: bool) -> Result<(), ApiError> {
    client
        .session
        .check(Operation::AlterConfigs, Resource::Cluster)
        .map_err(api_error)?;
    let cluster = client.session.cluster();
    if let Some(quota) = connection_quota(entry)? {
        return cluster
            .alter_connection_quota(quota, validate_only)
            .await
            .map_err(api_error);
    }
    let change = change(entry)?;
    if let Some(quota) = request_quota(entry, &change)? {
        cluster
            .alter_request_quota(quota, validate_only)
            .await
            .map_err(api_error)?;
    }
    let altered = match validate_only {
        true => client.session.cluster().check_quota(change),
        false => client.session.cluster().alter_quota(change).await.map(drop),
    };
    altered.map_err(api_error)
}

/// Returns `None` if the entity is not an address.
fn connection_quota(entry: &EntryData) -> Result<Option<ConnectionQuota>, ApiError> {
    match (&entry.entity[..], &entry.ops[..]) {
        ([entity], [op]) if &*entity.entity_type == IP && &*op.key == CONNECTION_CREATION_RATE => {
            Ok(Some(ConnectionQuota {
                address: entity.entity_name.as_deref().map(str::to_owned),
                connections_per_second: parse_rate(op)?,
            }))
        }
        ([entity], _) if &*entity.entity_type == IP => Err(invalid_request(format!(
            "an {IP} has only one quota: use {CONNECTION_CREATION_RATE}"
        ))),
        _ => Ok(None),
    }
}

/// Returns the change of the rate of requests, if there is one, for the clients of `change`.
fn request_quota(
    entry: &EntryData,
    change: &QuotaChange,
) -> Result<Option<RequestQuota>, ApiError> {
    let mut ops = entry.ops.iter().filter(|op| &*op.key == REQUEST_PERCENTAGE);
    let Some(op) = ops.next() else {
        return Ok(None);
    };
    let micros = (op.value * MICROS_PER_PERCENT).round();
    if ops.next().is_some() || !op.remove && !(1.0..=MAX_EXACT_RATE).contains(&micros) {
        let line = format!(
            "{REQUEST_PERCENTAGE} is {}: give one percentage of a core, at least 0.0001",
            op.value
        );
        return Err(invalid_request(line));
    }
    Ok(Some(RequestQuota {
        client_id: change.client_id.clone(),
        user: change.user.clone().map(Into::into),
        micros_per_second: if op.remove { 0 } else { micros as u64 },
    }))
}

/// Parses a change of the rates of bytes.
///
/// # Errors
/// Returns an error if the entity or the rate is invalid.
fn change(entry: &EntryData) -> Result<QuotaChange, ApiError> {
    let [user, client_id] = [USER, CLIENT_ID].map(|kind| {
        let found = entry.entity.iter().find(|it| &*it.entity_type == kind);
        found.map(|it| it.entity_name.as_deref().map(str::to_owned))
    });
    if entry.entity.is_empty() || user.iter().chain(&client_id).count() != entry.entity.len() {
        let line =
            format!("a quota must name one {USER}, one {CLIENT_ID}, one of each, or one {IP}");
        return Err(invalid_request(line));
    }
    let mut change = QuotaChange {
        user: user.map(|name| QuotaUser {
            name,
            per_client_id: client_id.is_some(),
        }),
        client_id: client_id.flatten(),
        ..QuotaChange::default()
    };
    for op in &entry.ops {
        let rate = match &*op.key {
            PRODUCER_BYTE_RATE => &mut change.produce_bytes_per_second,
            CONSUMER_BYTE_RATE => &mut change.fetch_bytes_per_second,
            REQUEST_PERCENTAGE => continue,
            other => {
                return Err(invalid_request(format!(
                    "{:?} is not a supported quota: use {PRODUCER_BYTE_RATE}, {CONSUMER_BYTE_RATE} or {REQUEST_PERCENTAGE}",
                    truncate(other)
                )));
            }
        };
        if rate.replace(parse_rate(op)?).is_some() {
            return Err(invalid_request(format!(
                "{} occurs more than once",
                &*op.key
            )));
        }
    }
    Ok(change)
}

/// Parses a rate per second. 0 removes the quota.
fn parse_rate(op: &OpData) -> Result<u64, ApiError> {
    if op.remove {
        return Ok(0);
    }
    let rate = op.value;
    if !(1.0..=MAX_EXACT_RATE).contains(&rate) || rate.fract() != 0.0 {
        let line = format!(
            "{} is {rate}: use a whole number per second, at least 1",
            &*op.key
        );
        return Err(invalid_request(line));
    }
    Ok(rate as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::messages::alter_client_quotas_request::EntityData;

    fn component(kind: &str, match_type: i8, name: Option<&str>) -> ComponentData {
        ComponentData {
            entity_type: kind.into(),
            match_type,
            r#match: name.map(Text::from),
        }
    }

    fn describe_request(
        components: Vec<ComponentData>,
        strict: bool,
    ) -> DescribeClientQuotasRequest {
        DescribeClientQuotasRequest { components, strict }
    }

    #[test]
    fn quota_filters_match_as_in_kafka() {
        let quotas = [&[CLIENT_ID][..], &[USER], &[CLIENT_ID, USER]].map(|kinds| {
            let change = change(&entry(kinds, CONSUMER_BYTE_RATE, 5.0)).unwrap();
            Quota {
                user: change.user,
                client_id: change.client_id,
                ..Quota::default()
            }
        });
        let quotas = [&quotas[..], &[Quota::default()]].concat();
        let any = |kind| component(kind, MATCH_ANY, None);
        let named = |kind, name| component(kind, MATCH_NAME, Some(name));
        for (components, strict, expected) in [
            (vec![], false, &[0, 1, 2, 3][..]),
            (vec![], true, &[]),
            (vec![named(CLIENT_ID, "a")], true, &[0]),
            (vec![named(CLIENT_ID, "a")], false, &[0, 2]),
            (vec![component(CLIENT_ID, MATCH_DEFAULT, None)], false, &[3]),
            (vec![any(CLIENT_ID)], true, &[0, 3]),
            (vec![any(USER)], false, &[1, 2]),
            (vec![named(USER, "a")], true, &[1]),
            (vec![named(USER, "b")], false, &[]),
            (vec![any(USER), any(CLIENT_ID)], true, &[2]),
            (vec![any(CLIENT_ID), any(IP)], false, &[]),
        ] {
            let request = describe_request(components, strict);
            assert_eq!(check_filter(&request), Ok(()));
            let selected = (0..4).filter(|index| is_selected(&request, &quotas[*index]));
            assert_eq!(selected.collect::<Vec<_>>(), expected);
        }
        for components in [
            vec![component("colour", 2, None)],
            vec![component(CLIENT_ID, 0, None)],
            vec![component(CLIENT_ID, 9, None)],
            vec![component(CLIENT_ID, 2, None), component(CLIENT_ID, 1, None)],
        ] {
            assert!(check_filter(&describe_request(components, false)).is_err());
        }
    }

    fn entry(kinds: &[&str], key: &str, value: f64) -> EntryData {
        let entity = kinds.iter().map(|kind| EntityData {
            entity_type: (*kind).into(),
            entity_name: Some("a".into()),
        });
        EntryData {
            entity: entity.collect(),
            ops: vec![OpData {
                key: key.into(),
                value,
                remove: false,
            }],
        }
    }

    #[test]
    fn unsupported_quotas_are_rejected() {
        let made = change(&entry(&[CLIENT_ID], CONSUMER_BYTE_RATE, 5.0)).unwrap();
        assert_eq!(made.fetch_bytes_per_second, Some(5));
        for (kinds, key, value) in [
            (&[][..], CONSUMER_BYTE_RATE, 5.0),
            (&[IP][..], CONSUMER_BYTE_RATE, 5.0),
            (&[USER, USER][..], CONSUMER_BYTE_RATE, 5.0),
            (&[CLIENT_ID][..], "controller_mutation_rate", 5.0),
            (&[CLIENT_ID][..], PRODUCER_BYTE_RATE, 0.0),
            (&[CLIENT_ID][..], PRODUCER_BYTE_RATE, 1.5),
            (&[CLIENT_ID][..], PRODUCER_BYTE_RATE, -1.0),
            (&[CLIENT_ID][..], PRODUCER_BYTE_RATE, f64::NAN),
            (&[CLIENT_ID][..], PRODUCER_BYTE_RATE, f64::INFINITY),
        ] {
            let (error, line) = change(&entry(kinds, key, value)).unwrap_err();
            assert_eq!(error, ErrorCode::InvalidRequest, "{line}");
        }
    }
}
