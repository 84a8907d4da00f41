//! `INFO`, `CONFIG` and `PUBSUB`, whose figures come from the leader of the keyspace.

use std::{collections::HashMap, sync::Arc, time::Duration};

use quipu_broker::api::redis::keyspace::{DATABASES, Pattern, Statistics};
use tokio::{task::spawn_blocking, time::timeout};

use super::login::REDIS_VERSION;
use crate::{
    client::Context,
    error::{Error, Reply},
    table::Command,
    wire::{Request, Value},
};

const CONFIG: [(&str, i8); 3] = [("get", -3), ("set", -4), ("help", 2)];
const PUBSUB: [(&str, i8); 4] = [("channels", -2), ("numsub", -2), ("numpat", 2), ("help", 2)];
const MAX_CONFIG_PATTERNS: usize = 64;
/// Clients send `INFO` when they connect. It omits the figures rather than wait for an election.
const FIGURES_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn perform(context: Context<'_>, command: &Command) -> Reply {
    match command.spec.name {
        "info" => Ok(Value::Text(info(context, &command.request).await)),
        "config" => config(context, command).await,
        _ => subscriptions(context, command).await,
    }
}

async fn config(context: Context<'_>, command: &Command) -> Reply {
    match command.subcommand(&CONFIG)? {
        "set" => {
            return Err(Error::new(
                "CONFIG SET is not supported: use `quipu cluster config`",
            ));
        }
        "help" => return Ok(Value::array(CONFIG, |it| Value::Status(it.0))),
        _ if command.request.count() > 2 + MAX_CONFIG_PATTERNS => {
            return Err(command.bad_subcommand());
        }
        _ => {}
    }
    let patterns = command
        .request
        .words(2)
        .map(|it| Pattern::new(&it.to_ascii_lowercase()));
    let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
    let max_bytes = context.calls().totals().await?.max_bytes;
    let mut settings = vec![
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("databases", Value::Bulk(DATABASES.to_string().into())),
        ("maxmemory", Value::Bulk(max_bytes.to_string().into())),
        ("maxmemory-policy", "noeviction".into()),
        ("notify-keyspace-events", "".into()),
        ("save", "".into()),
        ("timeout", "0".into()),
    ];
    settings.retain(|(name, _)| patterns.iter().any(|it| it.matches(name.as_bytes())));
    Ok(Value::Map(settings))
}

async fn subscriptions(context: Context<'_>, command: &Command) -> Reply {
    let (calls, request) = (context.calls(), &command.request);
    match (command.subcommand(&PUBSUB)?, request.count()) {
        ("numsub", _) => {
            let names = Vec::from_iter(request.words(2).map(|it| request.share(it)));
            let counts = calls.count_subscriptions(names.clone()).await?;
            let counts: HashMap<_, _> = counts
                .into_iter()
                .map(|it| (it.name, it.subscribers))
                .collect();
            let pairs = names.into_iter().flat_map(|name| {
                let count = counts.get(&name).copied().unwrap_or(0);
                [Value::Bulk(name), Value::count(count)]
            });
            Ok(Value::Array(pairs.collect()))
        }
        ("numpat", _) => {
            let all = calls.count_subscriptions(Vec::new()).await?;
            Ok(Value::count(
                all.iter().filter(|it| it.is_pattern).count() as u64
            ))
        }
        ("channels", ..=3) => {
            let pattern = Pattern::new(request.words(2).next().unwrap_or(b"*"))?;
            let mut all = calls.count_subscriptions(Vec::new()).await?;
            let matching = spawn_blocking(move || {
                all.retain(|it| !it.is_pattern && pattern.matches(&it.name));
                Value::array(all, |it| Value::Bulk(it.name))
            });
            matching.await.map_err(Error::new)
        }
        ("help", _) => Ok(Value::array(PUBSUB, |it| Value::Status(it.0))),
        _ => Err(command.bad_subcommand()),
    }
}

fn memory(totals: &Statistics) -> String {
    let sizes = [
        ("used_memory", totals.used_bytes),
        ("used_memory_peak", totals.peak_bytes),
        ("maxmemory", totals.max_bytes),
    ];
    let lines = sizes.map(|(name, bytes)| {
        let unit = [(1 << 30, 'G'), (1 << 20, 'M'), (1 << 10, 'K')]
            .into_iter()
            .find(|it| bytes >= it.0);
        let short = match unit {
            Some((size, letter)) => format!("{:.2}{letter}", bytes as f64 / size as f64),
            None => format!("{bytes}B"),
        };
        format!("{name}:{bytes}\r\n{name}_human:{short}\r\n")
    });
    format!(
        "{}number_of_cached_scripts:{}\r\n",
        lines.concat(),
        totals.scripts
    )
}

fn databases(totals: &Statistics) -> String {
    let used = totals.databases.iter().enumerate().filter(|it| it.1.0 > 0);
    let lines = used.map(|(at, (keys, expiring))| {
        format!("db{at}:keys={keys},expires={expiring},avg_ttl=0\r\n")
    });
    Vec::from_iter(lines).concat()
}

async fn info(context: Context<'_>, request: &Request) -> String {
    let has = |name: &str| {
        request
            .words(1)
            .any(|it| it.eq_ignore_ascii_case(name.as_bytes()))
    };
    let is_whole = request.count() == 1 || ["all", "default", "everything"].into_iter().any(has);
    let totals = match is_whole || ["clients", "memory", "keyspace"].into_iter().any(has) {
        true => timeout(FIGURES_TIMEOUT, context.calls().totals())
            .await
            .ok()
            .and_then(Result::ok),
        false => None,
    };
    let figures = |lines: fn(&Statistics) -> String| totals.as_ref().map(lines).unwrap_or_default();
    let (api, seconds) = (
        &context.client.shared.api,
        context.client.shared.started.elapsed().as_secs(),
    );
    let metrics = api.redis_metrics();
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\narch_bits:64\r\nuptime_in_seconds:{seconds}\r\nuptime_in_days:{}\r\nquipu_version:{}\r\nquipu_node:{}\r\n",
        seconds / 86_400,
        env!("CARGO_PKG_VERSION"),
        api.node()
    );
    let readers = Arc::strong_count(&context.client.shared.blocked_readers) - 1;
    let blocked = totals.as_ref().map(|it| it.waiters + readers);
    let blocked = blocked.map_or_else(String::new, |it| format!("blocked_clients:{it}\r\n"));
    let sections = [
        ("Server", server),
        (
            "Clients",
            format!(
                "connected_clients:{}\r\n{blocked}",
                metrics.connections.get()
            ),
        ),
        (
            "Memory",
            figures(memory) + "maxmemory_policy:noeviction\r\n",
        ),
        ("Persistence", "loading:0\r\n".into()),
        (
            "Stats",
            format!(
                "total_commands_processed:{}\r\nevicted_keys:0\r\n",
                metrics.commands.get()
            ),
        ),
        (
            "Replication",
            "role:master\r\nconnected_slaves:0\r\n".into(),
        ),
        ("Cluster", "cluster_enabled:0\r\n".into()),
        ("Keyspace", figures(databases)),
    ];
    let wanted = sections.into_iter().filter(|it| is_whole || has(it.0));
    Vec::from_iter(wanted.map(|(name, lines)| format!("# {name}\r\n{lines}"))).join("\r\n")
}
