//! The tables `[[quota]]`.

use std::{collections::BTreeMap, net::IpAddr};

use anyhow::{Context, Error, Result, bail, ensure};
use quipu_client::{
    Client, Quota, QuotaChange, QuotaUser,
    acl::Principal,
    operations::{ConnectionQuota, RequestQuota},
};
use quipu_metadata::MAX_CLIENT_ID_BYTES;

use super::{
    entry::{Entry, Field},
    plan::{Action, Effect, Plan},
};
use crate::quota::{Rate, entity_name, parse_count, parse_percent, parse_rate, percent};

/// The fields of a [`Quota`] that name its clients, in a form that can be sorted.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Clients {
    user: Option<(Option<String>, bool)>,
    client_id: Option<String>,
}

impl Clients {
    fn new(user: Option<QuotaUser>, client_id: Option<String>) -> Self {
        let user = user.map(|it| (it.name, it.per_client_id));
        Self { user, client_id }
    }

    fn fields(&self) -> (Option<QuotaUser>, Option<String>) {
        let user = self.user.clone().map(|(name, per_client_id)| QuotaUser {
            name,
            per_client_id,
        });
        (user, self.client_id.clone())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    Produce(Clients),
    Fetch(Clients),
    Requests(Clients),
    /// Of an address, or the default.
    Connections(Option<String>),
}

/// The amounts per second. 0 means no limit.
pub(super) type Rates = BTreeMap<Limit, u64>;

/// Reads a key with a name, or its counterpart for the default, which gives `Some(None)`.
fn owner(
    entry: &Entry<'_>,
    key: &str,
    parse: fn(&str) -> Result<String>,
) -> Result<Option<Option<String>>> {
    match (
        entry.get(key, parse)?,
        entry.flag(&format!("default-{key}"))?,
    ) {
        (Some(_), true) => bail!(
            "line {}: the quota has {key} and default-{key}: remove one of them",
            entry.line
        ),
        (name, is_default) => Ok((is_default || name.is_some()).then_some(name)),
    }
}

pub(super) fn read(table: &Field, rates: &mut Rates) -> Result<()> {
    let keys = [
        "user",
        "default-user",
        "client-id",
        "default-client-id",
        "address",
        "default-address",
        "produce",
        "fetch",
        "requests",
        "connections",
    ];
    let entry = Entry::new(table, &keys)?;
    let user = owner(&entry, "user", |text| {
        let name = text.strip_prefix("User:").unwrap_or(text);
        Ok(Principal::user(name)?.name().to_owned())
    })?;
    let client_id = owner(&entry, "client-id", |text| {
        let fits = text.len() <= MAX_CLIENT_ID_BYTES;
        ensure!(fits, "use at most {MAX_CLIENT_ID_BYTES} bytes");
        Ok(text.to_owned())
    })?;
    let address = owner(&entry, "address", |text| {
        let address: IpAddr = text.parse().ok().context("use an IP address")?;
        Ok(address.to_canonical().to_string())
    })?;
    let bytes = |text: &str| parse_rate(text).map_err(Error::msg);
    let of_clients = [
        entry.get("produce", bytes)?,
        entry.get("fetch", bytes)?,
        entry.get("requests", parse_percent)?,
    ];
    let connections = entry.get("connections", parse_count)?;
    let has_clients = user.is_some() || client_id.is_some();
    ensure!(
        has_clients == of_clients.iter().any(Option::is_some)
            && address.is_some() == connections.is_some()
            && has_clients != address.is_some(),
        "line {}: a quota needs user or client-id with produce, fetch or requests, or else address with connections",
        entry.line
    );
    let clients = Clients {
        user: user.map(|name| (name, client_id.is_some())),
        client_id: client_id.flatten(),
    };
    let limits = [Limit::Produce, Limit::Fetch, Limit::Requests].map(|it| it(clients.clone()));
    let all = limits.into_iter().zip(of_clients);
    for (limit, rate) in all.chain([(Limit::Connections(address.flatten()), connections)]) {
        if let Some(Rate(rate)) = rate {
            let text = limit.describe();
            let is_new = rates.insert(limit, rate).is_none();
            ensure!(is_new, "line {}: the {text} is set twice", entry.line);
        }
    }
    Ok(())
}

impl Limit {
    fn describe(&self) -> String {
        let (kind, clients) = match self {
            Self::Produce(clients) => ("produce", clients),
            Self::Fetch(clients) => ("fetch", clients),
            Self::Requests(clients) => ("requests", clients),
            Self::Connections(address) => {
                let address = address.as_deref().unwrap_or("(default)");
                return format!("connections quota of address {address}");
            }
        };
        let (user, client_id) = clients.fields();
        let owner = entity_name(&Quota {
            user,
            client_id,
            ..Quota::default()
        });
        format!("{kind} quota of {owner}")
    }

    fn format(&self, rate: u64) -> String {
        match self {
            _ if rate == 0 => "none".to_owned(),
            Self::Produce(_) | Self::Fetch(_) => format!("{rate} bytes/s"),
            Self::Requests(_) => format!("{}%", percent(rate)),
            Self::Connections(_) => format!("{rate}/s"),
        }
    }

    fn action(&self, rate: u64) -> Action {
        match self {
            Self::Produce(clients) | Self::Fetch(clients) => {
                let ((user, client_id), is_fetch) =
                    (clients.fields(), matches!(self, Self::Fetch(_)));
                Action::SetByteQuota(QuotaChange {
                    user,
                    client_id,
                    produce_bytes_per_second: (!is_fetch).then_some(rate),
                    fetch_bytes_per_second: is_fetch.then_some(rate),
                })
            }
            Self::Requests(clients) => {
                let (user, client_id) = clients.fields();
                Action::SetRequestQuota(RequestQuota {
                    user,
                    client_id,
                    micros_per_second: rate,
                })
            }
            Self::Connections(address) => Action::SetConnectionQuota(ConnectionQuota {
                address: address.clone(),
                connections_per_second: rate,
            }),
        }
    }
}

async fn present(client: &Client) -> Result<Rates> {
    let mut rates = Rates::new();
    for quota in client.admin().list_quotas().await? {
        let (produce, fetch) = (
            quota.produce_bytes_per_second(),
            quota.fetch_bytes_per_second(),
        );
        let clients = Clients::new(quota.user, quota.client_id);
        rates.insert(Limit::Produce(clients.clone()), produce);
        rates.insert(Limit::Fetch(clients), fetch);
    }
    let usage = client.operations().usage_quotas().await?;
    for quota in usage.requests {
        let clients = Clients::new(quota.user, quota.client_id);
        rates.insert(Limit::Requests(clients), quota.micros_per_second);
    }
    for quota in usage.connections {
        rates.insert(
            Limit::Connections(quota.address),
            quota.connections_per_second,
        );
    }
    rates.retain(|_, rate| *rate > 0);
    Ok(rates)
}

pub(super) async fn plan(
    client: &Client,
    wanted: &Rates,
    prunes: bool,
    plan: &mut Plan,
) -> Result<()> {
    if wanted.is_empty() {
        return Ok(());
    }
    let mut present = present(client).await.context("cannot read the quotas")?;
    for (limit, &rate) in wanted {
        let (effect, from) = match present.remove(limit).unwrap_or(0) {
            before if before == rate => continue,
            0 => (Effect::Create, String::new()),
            before => (Effect::Change, format!("from {} to ", limit.format(before))),
        };
        let text = format!("{}: {from}{}", limit.describe(), limit.format(rate));
        plan.add(effect, text, limit.action(rate));
    }
    for (limit, rate) in present.into_iter().filter(|_| prunes) {
        let text = format!("{}: {}", limit.describe(), limit.format(rate));
        plan.add(Effect::Delete, text, limit.action(0));
    }
    Ok(())
}
