//! `quipu quota`.

use std::{io::Write, net::IpAddr};

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use quipu_client::{
    Client, ErrorReason, Quota, QuotaChange, QuotaUser,
    operations::{ConnectionQuota, RequestQuota, UsageQuotas},
};
use serde_json::{Value, json};

use crate::{
    confirm::name_cluster, connect::ConnectArgs, table, terminal::stdout, units::parse_bytes,
};

/// The microseconds per second in one percent of a core.
const MICROS_PER_PERCENT: f64 = 10_000.0;

#[derive(Debug, Args)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set the quota of a user, a client id or an address, or a default quota
    #[command(after_help = "\
Examples:
  quipu quota set billing --produce 10MiB --fetch 50MiB
  quipu quota set billing --fetch none
  quipu quota set --default --produce 1MiB
  quipu quota set --for-user ada --produce 10MiB
  quipu quota set --default-user --fetch 5MiB
  quipu quota set --for-user ada --requests 25%
  quipu quota set --default-address --connections 20")]
    Set {
        #[command(flatten)]
        entity: QuotaEntity,
        #[command(flatten)]
        rates: Rates,
        #[command(flatten)]
        shared: Shared,
    },
    /// List quotas
    #[command(after_help = "\
Examples:
  quipu quota list")]
    List {
        #[command(flatten)]
        shared: Shared,
    },
    /// Remove the quota of a user, a client id or an address, or a default quota
    #[command(after_help = "\
Examples:
  quipu quota remove billing
  quipu quota remove --default
  quipu quota remove --for-user ada")]
    Remove {
        #[command(flatten)]
        entity: QuotaEntity,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

const CLIENTS: [&str; 4] = ["client_id", "default", "for_user", "default_user"];

/// The owner of a quota.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct QuotaEntity {
    /// The client id, which clients set in their configuration
    client_id: Option<String>,
    /// The default quota, which applies to each client id without its own quota
    #[arg(long, conflicts_with = "client_id")]
    default: bool,
    /// The user. All its clients share the quota, unless you also give a client id or --default
    #[arg(long, value_name = "NAME")]
    for_user: Option<String>,
    /// Like --for-user, for each user without its own quota
    #[arg(long, conflicts_with = "for_user")]
    default_user: bool,
    /// The IP address, for --connections
    #[arg(long, value_name = "IP", group = "addresses", conflicts_with_all = CLIENTS)]
    address: Option<IpAddr>,
    /// Like --address, for each address without its own quota
    #[arg(long, group = "addresses", conflicts_with_all = CLIENTS)]
    default_address: bool,
}

impl QuotaEntity {
    /// Returns `None` if the owner is not an address.
    fn connection_quota(&self, rate: Rate) -> Option<ConnectionQuota> {
        (self.default_address || self.address.is_some()).then(|| ConnectionQuota {
            address: self.address.map(|it| it.to_canonical().to_string()),
            connections_per_second: rate.0,
        })
    }

    fn change(self, produce: Option<Rate>, fetch: Option<Rate>) -> QuotaChange {
        let user = QuotaUser {
            name: self.for_user,
            per_client_id: self.default || self.client_id.is_some(),
        };
        QuotaChange {
            user: Some(user).filter(|user| self.default_user || user.name.is_some()),
            client_id: self.client_id,
            produce_bytes_per_second: produce.map(|rate| rate.0),
            fetch_bytes_per_second: fetch.map(|rate| rate.0),
        }
    }
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
struct Rates {
    /// The maximum number of bytes per second that each node accepts from the client, such as
    /// 10MiB, or none to remove this limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    produce: Option<Rate>,
    /// The maximum number of bytes per second that each node sends to the client, or none to remove
    /// this limit
    #[arg(long, value_name = "BYTES", value_parser = parse_rate)]
    fetch: Option<Rate>,
    /// The share of one processor core that the client's requests may use on each node, such as
    /// 25%, or none to remove this limit
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    requests: Option<Rate>,
    /// The maximum number of new connections per second from an address to each node, or none to
    /// remove this limit
    #[arg(long, value_name = "NUMBER", value_parser = parse_count, conflicts_with_all = ["produce", "fetch", "requests"])]
    connections: Option<Rate>,
}

/// An amount per second. 0 is no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate(pub(crate) u64);

pub(crate) fn parse_rate(text: &str) -> Result<Rate, String> {
    match text {
        "none" => Ok(Rate(0)),
        _ => match parse_bytes(text)? as u64 {
            0 => Err("the rate is 0: use a larger one, or none for no limit".to_owned()),
            bytes => Ok(Rate(bytes)),
        },
    }
}

pub(crate) fn parse_percent(text: &str) -> Result<Rate> {
    let percent = text
        .strip_suffix('%')
        .unwrap_or_default()
        .trim()
        .parse::<f64>();
    match percent.map(|it| (it * MICROS_PER_PERCENT).round()) {
        _ if text == "none" => Ok(Rate(0)),
        Ok(micros) if (1.0..1e15).contains(&micros) => Ok(Rate(micros as u64)),
        _ => bail!("use a percentage above 0 with its sign, such as 25%, or none for no limit"),
    }
}

pub(crate) fn parse_count(text: &str) -> Result<Rate> {
    match text.parse() {
        _ if text == "none" => Ok(Rate(0)),
        Ok(count @ 1..) => Ok(Rate(count)),
        _ => bail!("use a whole number above 0, or none for no limit"),
    }
}

#[derive(Debug, Args)]
struct Shared {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// The quota of a user or a client id, with its microseconds of requests per second.
type Row = (Quota, Option<u64>);

pub(crate) async fn run(args: QuotaArgs) -> Result<()> {
    match args.command {
        QuotaCommand::Set {
            entity,
            rates,
            shared,
        } => set(entity, rates, shared).await,
        QuotaCommand::List { shared } => list(shared).await,
        QuotaCommand::Remove { entity, connect } => remove(entity, &connect.connect().await?).await,
    }
}

async fn set(entity: QuotaEntity, rates: Rates, shared: Shared) -> Result<()> {
    let of_address = entity.connection_quota(rates.connections.unwrap_or(Rate(0)));
    if of_address.is_some() != rates.connections.is_some() {
        bail!(
            "--connections needs --address or --default-address, and an address has no other quota"
        );
    }
    let client = shared.connect.connect().await?;
    if let Some(quota) = of_address {
        client.operations().alter_connection_quota(&quota).await?;
        if shared.json {
            return Ok(writeln!(stdout(), "{}", connection_json(&quota))?);
        }
        return print_connections(&[quota]);
    }
    let change = entity.change(rates.produce, rates.fetch);
    if let Some(rate) = rates.requests {
        client
            .operations()
            .alter_request_quota(&request_quota(&change, rate))
            .await?;
    }
    let quota = client.admin().alter_quota(change).await?;
    let mut requests = usage_quotas(&client).await?.requests.into_iter();
    let requests = requests.find(|it| is_for(it, &quota));
    let row = (quota, requests.map(|it| it.micros_per_second));
    if shared.json {
        return Ok(writeln!(stdout(), "{}", quota_json(&row))?);
    }
    print(&[row])
}

async fn list(shared: Shared) -> Result<()> {
    let client = shared.connect.connect().await?;
    let quotas = client.admin().list_quotas().await?.into_iter();
    let mut rows: Vec<Row> = quotas.map(|quota| (quota, None)).collect();
    let UsageQuotas {
        requests,
        connections,
    } = usage_quotas(&client).await?;
    for quota in requests {
        let micros = Some(quota.micros_per_second);
        match rows.iter_mut().find(|row| is_for(&quota, &row.0)) {
            Some(row) => row.1 = micros,
            None => rows.push((
                Quota {
                    user: quota.user,
                    client_id: quota.client_id,
                    ..Quota::default()
                },
                micros,
            )),
        }
    }
    if shared.json {
        let all = rows
            .iter()
            .map(quota_json)
            .chain(connections.iter().map(connection_json));
        return Ok(writeln!(stdout(), "{}", all.collect::<Value>())?);
    }
    print(&rows)?;
    if !connections.is_empty() {
        writeln!(stdout())?;
        print_connections(&connections)?;
    }
    Ok(())
}

async fn remove(entity: QuotaEntity, client: &Client) -> Result<()> {
    name_cluster();
    let before = usage_quotas(client).await?;
    if let Some(quota) = entity.connection_quota(Rate(0)) {
        client.operations().alter_connection_quota(&quota).await?;
        let existed = before
            .connections
            .iter()
            .any(|it| it.address == quota.address);
        return report_removal(&format!("address {}", address_name(&quota)), existed);
    }
    let change = entity.change(Some(Rate(0)), Some(Rate(0)));
    let removal = request_quota(&change, Rate(0));
    // A client that may not list quotas can still remove them.
    let listed = client.admin().list_quotas().await.ok();
    let quota = client.admin().alter_quota(change).await?;
    client.operations().alter_request_quota(&removal).await?;
    let existed = listed.is_none_or(|all| all.iter().any(|it| is_for(&removal, it)))
        || before.requests.iter().any(|it| is_for(it, &quota));
    report_removal(&entity_name(&quota), existed)
}

fn report_removal(owner: &str, existed: bool) -> Result<()> {
    if existed {
        return Ok(writeln!(stdout(), "removed the quota of {owner}")?);
    }
    Ok(writeln!(
        stdout(),
        "{owner} has no quota: `quipu quota list` shows the owners, and a user needs --for-user"
    )?)
}

/// Returns none to a client that may not list them.
async fn usage_quotas(client: &Client) -> Result<UsageQuotas> {
    match client.operations().usage_quotas().await {
        Err(error) if error.is(ErrorReason::ClusterForbidden) => Ok(UsageQuotas::default()),
        quotas => Ok(quotas?),
    }
}

fn request_quota(change: &QuotaChange, rate: Rate) -> RequestQuota {
    RequestQuota {
        client_id: change.client_id.clone(),
        user: change.user.clone(),
        micros_per_second: rate.0,
    }
}

fn is_for(requests: &RequestQuota, quota: &Quota) -> bool {
    requests.user == quota.user && requests.client_id == quota.client_id
}

pub(crate) fn percent(micros: u64) -> f64 {
    micros as f64 / MICROS_PER_PERCENT
}

fn print(quotas: &[Row]) -> Result<()> {
    let rate = |rate: Option<u64>| rate.map_or_else(|| "-".to_owned(), |rate| rate.to_string());
    let rows = quotas.iter().map(|(quota, requests)| {
        [
            entity_name(quota),
            rate(quota.produce_bytes_per_second),
            rate(quota.fetch_bytes_per_second),
            requests.map_or_else(|| "-".to_owned(), |it| format!("{}%", percent(it))),
        ]
    });
    let headings = ["CLIENT ID", "PRODUCE BYTES/S", "FETCH BYTES/S", "REQUESTS"];
    // Scripts that do not use the last quota keep the columns that they know.
    if quotas.iter().all(|it| it.1.is_none()) {
        let [name, produce, fetch, _] = headings;
        let rows: Vec<_> = rows
            .map(|[name, produce, fetch, _]| [name, produce, fetch])
            .collect();
        return Ok(table::write(&mut stdout(), [name, produce, fetch], &rows)?);
    }
    Ok(table::write(
        &mut stdout(),
        headings,
        &rows.collect::<Vec<_>>(),
    )?)
}

fn print_connections(quotas: &[ConnectionQuota]) -> Result<()> {
    let rows = quotas.iter().map(|it| {
        [
            address_name(it).to_owned(),
            it.connections_per_second.to_string(),
        ]
    });
    Ok(table::write(
        &mut stdout(),
        ["ADDRESS", "CONNECTIONS/S"],
        &rows.collect::<Vec<_>>(),
    )?)
}

fn address_name(quota: &ConnectionQuota) -> &str {
    quota.address.as_deref().unwrap_or("(default)")
}

fn connection_json(quota: &ConnectionQuota) -> Value {
    json!({"address": quota.address, "connections_per_second": quota.connections_per_second})
}

pub(crate) fn entity_name(quota: &Quota) -> String {
    let name = |name: &Option<String>| match name {
        Some(name) => name.escape_debug().to_string(),
        None => "(default)".to_owned(),
    };
    let client_id = name(&quota.client_id);
    match &quota.user {
        None => client_id,
        Some(user) if user.per_client_id => format!("{client_id} of user {}", name(&user.name)),
        Some(user) => format!("all clients of user {}", name(&user.name)),
    }
}

fn quota_json((quota, requests): &Row) -> Value {
    let mut fields = json!({
        "client_id": quota.client_id,
        "produce_bytes_per_second": quota.produce_bytes_per_second,
        "fetch_bytes_per_second": quota.fetch_bytes_per_second,
    });
    if let Some(micros) = requests {
        fields["request_percentage"] = json!(percent(*micros));
    }
    if let Some(user) = &quota.user {
        fields["user"] = json!({"name": user.name, "per_client_id": user.per_client_id});
    }
    fields
}
