//! `quipu quota`.

use std::io::{Write, stdout};

use anyhow::Result;
use clap::{Args, Subcommand};
use quipu_client::{Quota, QuotaChange, QuotaUser};
use serde_json::{Value, json};

use crate::{connect::ConnectArgs, table, units::parse_bytes};

#[derive(Debug, Args)]
pub(crate) struct QuotaArgs {
    #[command(subcommand)]
    command: QuotaCommand,
}

#[derive(Debug, Subcommand)]
enum QuotaCommand {
    /// Set the quota of a user or a client id, or a default quota
    #[command(after_help = "\
Examples:
  quipu quota set billing --produce 10MiB --fetch 50MiB
  quipu quota set billing --fetch none
  quipu quota set --default --produce 1MiB
  quipu quota set --for-user ada --produce 10MiB
  quipu quota set --default-user --fetch 5MiB")]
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
    /// Remove the quota of a user or a client id, or a default quota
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
}

impl QuotaEntity {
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
}

/// Bytes per second. 0 is no limit.
#[derive(Clone, Copy, Debug)]
struct Rate(u64);

fn parse_rate(text: &str) -> Result<Rate, String> {
    match text {
        "none" => Ok(Rate(0)),
        _ => match parse_bytes(text)? as u64 {
            0 => Err("the rate is 0: use a larger one, or none for no limit".to_owned()),
            bytes => Ok(Rate(bytes)),
        },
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

pub(crate) async fn run(args: QuotaArgs) -> Result<()> {
    match args.command {
        QuotaCommand::Set {
            entity,
            rates,
            shared,
        } => {
            let change = entity.change(rates.produce, rates.fetch);
            let admin = shared.connect.connect().await?.admin();
            let quota = admin.alter_quota(change).await?;
            match shared.json {
                true => writeln!(stdout(), "{}", quota_json(&quota))?,
                false => print(&[quota])?,
            }
            Ok(())
        }
        QuotaCommand::List { shared } => {
            let admin = shared.connect.connect().await?.admin();
            let quotas = admin.list_quotas().await?;
            match shared.json {
                true => {
                    let quotas: Vec<Value> = quotas.iter().map(quota_json).collect();
                    writeln!(stdout(), "{}", Value::from(quotas))?;
                }
                false => print(&quotas)?,
            }
            Ok(())
        }
        QuotaCommand::Remove { entity, connect } => {
            let change = entity.change(Some(Rate(0)), Some(Rate(0)));
            let admin = connect.connect().await?.admin();
            let quota = admin.alter_quota(change).await?;
            writeln!(stdout(), "removed the quota of {}", entity_name(&quota))?;
            Ok(())
        }
    }
}

fn print(quotas: &[Quota]) -> Result<()> {
    let rate = |rate: Option<u64>| rate.map_or_else(|| "-".to_owned(), |rate| rate.to_string());
    let rows = quotas.iter().map(|quota| {
        [
            entity_name(quota),
            rate(quota.produce_bytes_per_second),
            rate(quota.fetch_bytes_per_second),
        ]
    });
    let rows: Vec<_> = rows.collect();
    let headings = ["CLIENT ID", "PRODUCE BYTES/S", "FETCH BYTES/S"];
    table::write(&mut stdout().lock(), headings, &rows)?;
    Ok(())
}

fn entity_name(quota: &Quota) -> String {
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

fn quota_json(quota: &Quota) -> Value {
    let mut fields = json!({
        "client_id": quota.client_id,
        "produce_bytes_per_second": quota.produce_bytes_per_second,
        "fetch_bytes_per_second": quota.fetch_bytes_per_second,
    });
    if let Some(user) = &quota.user {
        fields["user"] = json!({"name": user.name, "per_client_id": user.per_client_id});
    }
    fields
}
