//! Runs the table of roles against the operations of each API. Each cell is refused, keeps the
//! unfinished messages, or is a rule that the user has chosen for this very topic.

mod expiry;
pub(crate) mod fronts;
mod life_cycle;
mod mirror;
mod owners;
mod rules;

use anyhow::Result;
use quipu_model::TopicConfig;
use quipu_tests::scratch;
use serde_json::{Value, json};

use self::{
    fronts::{Fronts, eventually},
    owners::{KINDS, Kind, Owner},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Api {
    Grpc,
    Http,
    Kafka,
    KafkaReplacing,
}

impl Api {
    /// `None` resets the setting.
    fn alter(self, fronts: &Fronts, topic: &str, name: &str, value: Option<&str>) -> Result<()> {
        match (self, value) {
            (Self::Grpc, Some(value)) => fronts
                .cli(&format!(
                    "topic alter {topic} --config {name}={value} --yes"
                ))
                .map(drop),
            (Self::Grpc, None) => fronts
                .cli(&format!("topic alter {topic} --reset {name} --yes"))
                .map(drop),
            (Self::Http, _) => {
                let line = format!("PATCH /api/v1/topics/{topic}?dry_run=true");
                let planned = fronts.http(&line, &json!({"config": {name: value}}))?;
                let confirmation = json!({"token": planned["plan"]["token"]});
                fronts.http("POST /api/v1/plans", &confirmation).map(drop)
            }
            (kafka, _) => fronts.kafka_alter(kafka == Self::KafkaReplacing, topic, name, value),
        }
    }
}

/// The most harmful value of each setting.
const SETTINGS: [(&str, &str); 17] = [
    ("cleanup.policy", "compact"),
    ("compression.type", "lz4"),
    ("delete.retention.ms", "0"),
    ("index.interval.bytes", "0"),
    ("max.compaction.lag.ms", "1"),
    ("max.message.bytes", "4096"),
    ("message.timestamp.after.max.ms", "600000"),
    ("message.timestamp.before.max.ms", "600000"),
    ("message.timestamp.type", "CreateTime"),
    ("min.cleanable.dirty.ratio", "0"),
    ("min.compaction.lag.ms", "0"),
    ("redis.stream.enable", "true"),
    ("retention.bytes", "1"),
    ("retention.ms", "1"),
    ("retention.records", "1"),
    ("segment.bytes", "4096"),
    ("segment.ms", "1"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cell {
    Refused,
    Kept,
    /// The documented purpose of the operation is to delete messages of this role.
    Chosen,
}

fn cell(kind: Kind, setting: &str) -> Cell {
    use Kind::*;
    match (kind, setting) {
        (Queue | DeadLetters, "cleanup.policy" | "redis.stream.enable") => Cell::Chosen,
        (Redis, "redis.stream.enable") => Cell::Chosen,
        (_, "cleanup.policy" | "redis.stream.enable") => Cell::Refused,
        (Amqp | AmqpStream | Redis, "message.timestamp.type") => Cell::Refused,
        (Sqs | Fifo, "retention.bytes" | "retention.records") => Cell::Refused,
        (Amqp, _) | (Queue, "retention.ms") => Cell::Kept,
        (_, "retention.ms" | "retention.bytes" | "retention.records") => Cell::Chosen,
        _ => Cell::Kept,
    }
}

fn assert_names_owner(owner: &Owner, refusal: &anyhow::Error) {
    let noun = match owner.kind {
        Kind::Sqs | Kind::Fifo => "SQS queue",
        Kind::Amqp => "AMQP queue",
        Kind::AmqpStream => "AMQP stream",
        _ => "Redis stream",
    };
    assert!(refusal.to_string().contains(noun), "{owner:?}: {refusal}");
}

/// Restarts the broker, and waits for the first round of retention, which deletes from plain logs.
fn after_retention(fronts: Fronts, directory: &std::path::Path) -> Result<Fronts> {
    let logs: Vec<_> = (0..8).map(|number| format!("log-{number}")).collect();
    for log in &logs {
        fronts.cli(&format!(
            "topic create {log} --partitions 1 --config retention.ms=1 --config segment.ms=1"
        ))?;
        fronts.pipe("old", &format!("produce {log}"))?;
    }
    fronts.broker.kill()?;
    let fronts = Fronts::start(directory)?;
    for log in &logs {
        eventually("retention", || {
            let topic = fronts.http(&format!("GET /api/v1/topics/{log}"), &Value::Null);
            topic.is_ok_and(|it| it["partition_states"][0]["log_start_offset"] == 1)
        });
    }
    Ok(fronts)
}

#[test]
fn each_setting_is_refused_or_harmless_through_grpc() -> Result<()> {
    try_each_setting(Api::Grpc)
}

#[test]
fn each_setting_is_refused_or_harmless_through_http() -> Result<()> {
    try_each_setting(Api::Http)
}

#[test]
fn each_setting_is_refused_or_harmless_through_kafka() -> Result<()> {
    try_each_setting(Api::Kafka)
}

#[test]
fn each_setting_is_refused_or_harmless_when_kafka_replaces_all() -> Result<()> {
    try_each_setting(Api::KafkaReplacing)
}

fn try_each_setting(api: Api) -> Result<()> {
    let names = SETTINGS.map(|it| it.0);
    assert!(TopicConfig::NAMES.iter().all(|it| names.contains(it)));
    let directory = scratch()?;
    let (fronts, mut owners) = (Fronts::start(directory.path())?, Vec::new());
    for kind in KINDS {
        let owner = Owner::filled(&fronts, kind, &format!("{api:?}"))?;
        let cells = SETTINGS.map(|(name, value)| (name, value, cell(kind, name)));
        for (name, ..) in cells.iter().filter(|it| it.2 != Cell::Chosen) {
            api.alter(&fronts, &owner.topic, name, None)?;
        }
        for (name, value, expected) in cells.into_iter().filter(|it| it.2 != Cell::Chosen) {
            match api.alter(&fronts, &owner.topic, name, Some(value)) {
                Ok(()) => assert_eq!(expected, Cell::Kept, "{owner:?} {name}"),
                Err(refusal) => {
                    assert_eq!(expected, Cell::Refused, "{owner:?} {name}: {refusal}");
                    assert_names_owner(&owner, &refusal);
                }
            }
        }
        owners.push(owner);
    }
    let fronts = after_retention(fronts, directory.path())?;
    for owner in owners {
        owner.assert_intact(&fronts);
        assert_eq!(fronts.topic(&owner.topic)?["role"], owner.kind.role());
    }
    Ok(())
}

#[test]
fn no_default_of_the_cluster_harms_an_owner() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let fill = |case| KINDS.map(|kind| Owner::filled(&fronts, kind, case).unwrap());
    let earlier = fill("earlier");
    let defaults = [
        "compression.type=lz4",
        "default.replication.factor=1",
        "delete.topic.enable=false",
        "log.cleaner.delete.retention.ms=0",
        "log.cleaner.max.compaction.lag.ms=1",
        "log.cleaner.min.cleanable.ratio=0",
        "log.cleaner.min.compaction.lag.ms=0",
        "log.index.interval.bytes=0",
        "log.message.timestamp.after.max.ms=600000",
        "log.message.timestamp.before.max.ms=600000",
        "log.message.timestamp.type=CreateTime",
        "log.retention.bytes=1",
        "log.retention.ms=1",
        "log.retention.records=1",
        "log.roll.ms=1",
        "log.segment.bytes=4096",
        "message.max.bytes=4096",
        "num.partitions=6",
    ];
    fronts.cli(&format!(
        "cluster config --yes --set {}",
        defaults.join(" --set ")
    ))?;
    let later = fill("later");
    // The limits of an AMQP queue must also spare a group of another front.
    let shared = Owner::filled(&fronts, Kind::Amqp, "shared")?;
    let group = Owner::named(Kind::Redis, &shared.name);
    group.create(&fronts)?;
    assert_eq!(shared.take_all(&fronts)?, ["a", "b"]);
    fronts.cli(&format!(
        "topic alter {} --config retention.ms=1 --config segment.ms=1 --yes",
        shared.topic
    ))?;

    let fronts = after_retention(fronts, directory.path())?;
    assert_eq!(group.take_all(&fronts)?, ["done", "a", "b"]);
    for owner in earlier.iter().chain(&later) {
        assert_eq!(fronts.topic(&owner.topic)?["partitions"], 1, "{owner:?}");
        owner.assert_intact(&fronts);
    }
    for owner in later {
        match (owner.delete(&fronts), owner.kind) {
            (Err(refusal), Kind::Redis) => assert!(refusal.to_string().contains("forbids")),
            (deleted, kind) => {
                deleted?;
                fronts.topic(&owner.topic)?;
                if kind.finishes() {
                    owner.assert_starts_empty(&fronts);
                }
            }
        }
    }
    Ok(())
}

#[test]
fn growth_and_trims_are_refused_or_harmless_through_each_api() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    for (kind, api) in KINDS
        .into_iter()
        .flat_map(|it| [(it, Api::Grpc), (it, Api::Kafka)])
    {
        let owner = Owner::filled(&fronts, kind, &format!("{api:?}"))?;
        let topic = &owner.topic;
        let trim = |before: u64| match api {
            Api::Grpc => {
                let line =
                    format!("topic delete-records {topic} --partition 0 --before {before} --yes");
                fronts.cli(&line).map(drop)
            }
            _ => fronts.kafka_trim(topic, before),
        };
        if matches!(kind, Kind::Sqs | Kind::Fifo | Kind::Amqp) {
            let end = fronts.topic(topic)?["partition_states"][0]["high_watermark"].as_u64();
            let refusal = trim(end.unwrap()).unwrap_err();
            // This response of Kafka has no text.
            if api == Api::Grpc {
                assert_names_owner(&owner, &refusal);
            }
        }
        if kind.finishes() {
            trim(1)?;
        }
        let grown = match api {
            Api::Grpc => fronts
                .cli(&format!("topic alter {topic} --partitions 6"))
                .map(drop),
            _ => fronts.kafka_grow(topic, 6),
        };
        match kind {
            Kind::Queue | Kind::Sqs | Kind::DeadLetters => grown?,
            _ => assert_names_owner(&owner, &grown.unwrap_err()),
        }
        owner.assert_intact(&fronts);
    }
    Ok(())
}

#[test]
fn a_deletion_is_refused_or_leaves_nothing_to_the_next_owner() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let exists = |owner: &Owner| fronts.topic(&owner.topic).is_ok();
    for kind in KINDS.into_iter().filter(|it| *it != Kind::DeadLetters) {
        let owner = Owner::filled(&fronts, kind, "own")?;
        owner.delete(&fronts)?;
        assert_eq!(exists(&owner), kind == Kind::Queue, "{owner:?}");
        owner.assert_starts_empty(&fronts);

        let owner = Owner::filled(&fronts, kind, "kafka")?;
        match (fronts.kafka_delete(&owner.topic), kind) {
            (deleted, Kind::Queue) => deleted.map(|()| owner.assert_starts_empty(&fronts))?,
            (deleted, _) => {
                deleted.unwrap_err();
                owner.assert_intact(&fronts);
            }
        }

        for api in ["grpc", "http", "queue"] {
            let owner = Owner::filled(&fronts, kind, api)?;
            let topic = &owner.topic;
            let deleted = match api {
                "grpc" => fronts.cli(&format!("topic delete {topic} --yes")).map(drop),
                "http" => fronts
                    .http(&format!("DELETE /api/v1/topics/{topic}"), &Value::Null)
                    .map(drop),
                _ => fronts.cli(&format!("queue delete {topic} --yes")).map(drop),
            };
            if api == "queue" && matches!(kind, Kind::Redis | Kind::AmqpStream) {
                deleted.unwrap_err();
                owner.assert_intact(&fronts);
                continue;
            }
            deleted?;
            assert_eq!(
                exists(&owner),
                (api, kind) == ("queue", Kind::Queue),
                "{owner:?}"
            );
            owner.assert_starts_empty(&fronts);
        }
    }
    Ok(())
}

#[test]
fn no_front_deletes_the_messages_of_another_with_the_same_name() -> Result<()> {
    use Kind::*;
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    // A queue of one front is the same queue in the others, so its deletion is meant for it.
    let streams = [Redis, AmqpStream];
    let pairs = [Queue, Sqs, Amqp]
        .into_iter()
        .flat_map(|queue| streams.map(|stream| (queue, stream)));
    let pairs = pairs
        .chain([(Redis, AmqpStream)])
        .flat_map(|(a, b)| [(a, b), (b, a)]);
    for (first, second) in pairs {
        for deletes_first in [false, true] {
            let owner = Owner::filled(&fronts, first, &format!("{second:?}-{deletes_first}"))?;
            let other = Owner::named(second, &owner.name);
            // AMQP sees a queue of any front, and has no second one with its name.
            let is_same =
                first != Redis && second == AmqpStream || (first, second) == (AmqpStream, Amqp);
            if other.create(&fronts).is_err() || is_same {
                owner.assert_intact(&fronts);
                continue;
            }
            let trim = fronts.redis(&format!("XTRIM {} MAXLEN 0", owner.name));
            assert_eq!(trim.is_ok(), first == Redis, "{owner:?}");
            if !deletes_first && first != Redis {
                let _ = other.delete(&fronts);
                owner.assert_intact(&fronts);
            } else if second.finishes() {
                let _ = owner.delete(&fronts);
                assert_eq!(
                    other.take_all(&fronts)?.len(),
                    3,
                    "{other:?} after {owner:?}"
                );
            }
        }
    }
    Ok(())
}
