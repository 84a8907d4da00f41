//! Tests that each API gets the same answer to settings that harm the readers of a topic.

use anyhow::Result;
use quipu_tests::scratch;
use serde_json::{Value, json};

use super::{
    Api,
    fronts::{Fronts, eventually},
};

const APIS: [Api; 4] = [Api::Grpc, Api::Http, Api::Kafka, Api::KafkaReplacing];

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T>, expected: &str) {
    let refusal = result.unwrap_err().to_string();
    assert!(refusal.contains(expected), "{refusal}");
}

#[test]
fn compaction_needs_the_consent_of_each_queue() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let (expected, policy) = ("both a queue and cleanup.policy", "cleanup.policy");
    fronts.cli("queue create jobs")?;
    fronts.cli("queue create log --group g")?;
    for api in APIS {
        for topic in ["jobs", "log"] {
            assert_refused(api.alter(&fronts, topic, policy, Some("compact")), expected);
        }
    }
    fronts.cli("topic create prices --config cleanup.policy=compact,delete")?;
    assert_refused(fronts.cli("queue create prices --from latest"), expected);
    assert_refused(fronts.amqp()?.declare("prices", &[]), expected);
    assert_refused(
        fronts
            .amqp()?
            .declare("other", &[("x-quipu-topic", "prices")]),
        expected,
    );
    assert_refused(
        fronts.sqs("CreateQueue", "prices", json!({"QueueName": "prices"})),
        expected,
    );
    assert!(!fronts.cli("queue list")?.contains("prices"));

    for topic in ["jobs", "prices"] {
        fronts.cli(&format!(
            "queue create {topic} --config quipu.share.retain.unfinished=false"
        ))?;
        Api::Kafka.alter(&fronts, topic, policy, Some("compact"))?;
    }
    let withdrawn = fronts.cli("queue create prices --config quipu.share.retain.unfinished=true");
    assert_refused(withdrawn, expected);
    fronts.cli("queue create prices")?;
    Ok(())
}

#[test]
fn the_ids_of_a_log_that_redis_reads_keep_their_time() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    let (expected, kind) = ("Redis clients have used topic", "message.timestamp.type");
    fronts.cli(&format!("cluster config --set log.{kind}=LogAppendTime"))?;
    fronts.cli("topic create log --partitions 1")?;
    fronts.pipe("first", "produce log")?;
    fronts.redis("XREAD STREAMS log 0")?;
    for api in APIS {
        assert_refused(
            api.alter(&fronts, "log", kind, Some("CreateTime")),
            expected,
        );
    }
    let reset = format!("cluster config --reset log.{kind}");
    assert_refused(fronts.cli(&reset), expected);
    Api::Grpc.alter(&fronts, "log", kind, Some("LogAppendTime"))?;
    fronts.cli(&reset)?;
    assert_refused(Api::Grpc.alter(&fronts, "log", kind, None), expected);
    Ok(())
}

#[test]
fn tiering_without_an_effect_is_reported_whichever_api_has_set_it() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    for api in APIS {
        let topic = format!("{api:?}");
        fronts.cli(&format!("topic create {topic}"))?;
        api.alter(&fronts, &topic, "remote.storage.enable", Some("true"))?;
        let described = fronts.http(&format!("GET /api/v1/topics/{topic}"), &Value::Null)?;
        let warning = described["warnings"][0].as_str().unwrap();
        assert!(
            warning.contains(&format!("no bucket, so topic {topic} ")),
            "{warning}"
        );
        assert!(fronts.cli("cluster status --wait 60s")?.contains(warning));
        let page = fronts
            .broker
            .get(&format!("/topics/{topic}/settings"), None)?;
        assert!(page.contains("has no bucket"), "{page}");
    }
    Ok(())
}

#[test]
fn the_views_of_groups_have_all_fields_and_the_names_of_users() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    fronts.amqp()?.declare("pay:a", &[])?;
    fronts.redis("XGROUP CREATE pay:s g 0 MKSTREAM")?;
    let mut rows = Vec::<Value>::new();
    eventually("the first measurement", || {
        rows = serde_json::from_str(&fronts.cli("group list --json").unwrap()).unwrap();
        rows.len() == 2
    });
    assert!(
        rows.iter()
            .all(|it| it["state"].is_string() && it["members"].is_u64()),
        "{rows:?}"
    );
    assert_eq!([&rows[0]["owner"], &rows[1]["owner"]], ["pay:a", "pay:s"]);
    for view in [
        fronts.cli("group list")?,
        fronts.cli("top --once")?,
        fronts.broker.get("/metrics", None)?,
    ] {
        assert!(
            view.contains("\"pay:a\"") && view.contains("\"pay:s\""),
            "{view}"
        );
    }
    assert_refused(fronts.cli("group describe pay:a"), "but a queue");
    assert_refused(
        fronts.cli("group describe pay:s.g"),
        "group of a Redis stream",
    );
    Ok(())
}

#[test]
fn a_deleted_stream_or_queue_is_restored_by_its_name() -> Result<()> {
    let directory = scratch()?;
    let (fronts, bucket) = (
        Fronts::start(directory.path())?,
        directory.path().join("bucket"),
    );
    std::fs::create_dir(&bucket)?;
    fronts.cli(&format!(
        "cluster config --set quipu.bucket.url={}",
        bucket.display()
    ))?;
    fronts.redis("XADD pay:s * item loom")?;
    let mut channel = fronts.amqp()?;
    channel.declare("pay:q", &[])?;
    fronts.pipe("loom", "produce pay:q")?;
    eventually("a restore point", || fronts.cli("remote save").is_ok());
    fronts.cli("topic delete pay:s --yes")?;
    channel.delete("pay:q")?;
    for name in ["pay:s", "pay:q"] {
        fronts.cli(&format!("topic restore {name}"))?;
        eventually("the restore", || {
            fronts
                .cli(&format!("consume {name}"))
                .is_ok_and(|it| it.contains("loom"))
        });
    }
    channel.declare("pay:q", &[])?;
    assert_eq!(channel.get("pay:q", true)?.as_deref(), Some("loom"));
    Ok(())
}

#[test]
fn the_name_of_an_amqp_queue_stands_for_its_group() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    fronts.cli("queue create other -g am:q")?;
    fronts.cli("topic create log --partitions 1")?;
    fronts
        .amqp()?
        .declare("am:q", &[("x-quipu-topic", "log")])?;
    fronts.amqp()?.declare("am:own", &[])?;
    for (topic, group) in [("log", "am:q"), ("am:own", "am:own"), ("other", "am:q")] {
        fronts.cli(&format!("queue describe {topic} -g {group}"))?;
        let page = fronts
            .broker
            .get(&format!("/queues/{topic}/{group}"), None)?;
        assert!(page.contains("share.delivery.count.limit"), "{page}");
        fronts.cli(&format!("queue create {topic} -g {group}"))?;
    }
    let listed: Vec<Value> = serde_json::from_str(&fronts.cli("queue list --json")?)?;
    assert_eq!(listed.len(), 3, "{listed:?}");
    assert_refused(
        fronts.cli("queue create log -g am:own"),
        "AMQP queue \"am:own\"",
    );

    fronts.amqp()?.declare("__q", &[])?;
    fronts.cli("queue describe __q -g __q")?;

    let file = directory.path().join("queues.toml");
    std::fs::write(&file, "[[queue]]\ntopic = 'am:own'\ngroup = 'audit'")?;
    fronts.cli(&format!("apply {}", file.display()))?;
    fronts.cli("queue describe am:own -g audit")?;
    Ok(())
}

#[test]
fn a_consumer_group_and_a_queue_with_one_name_have_their_own_rows() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    fronts.cli("topic create log --partitions 1")?;
    fronts.amqp()?.declare("jobs", &[])?;
    fronts
        .amqp()?
        .declare("pay:all", &[("x-quipu-topic", "log")])?;
    fronts.pipe("a\nb\nc", "produce jobs")?;
    fronts.cli("consume jobs --group jobs --count 1")?;
    let expected = [
        json!(["-", 2, null]),
        json!(["queue", 3, "jobs"]),
        json!(["queue", 0, "pay:all"]),
    ];
    eventually("a row for each group", || {
        let rows: Vec<Value> =
            serde_json::from_str(&fronts.cli("group list --json").unwrap()).unwrap();
        let rows = rows
            .iter()
            .map(|it| json!([it["kind"], it["lag"], it["owner"]]));
        rows.eq(expected.clone())
    });
    assert!(fronts.cli("queue list")?.contains("AMQP queue \"pay:all\""));
    Ok(())
}

#[test]
fn only_the_lost_messages_of_a_queue_can_be_deleted() -> Result<()> {
    let directory = scratch()?;
    let (fronts, bucket) = (
        Fronts::start(directory.path())?,
        directory.path().join("bucket"),
    );
    std::fs::create_dir(&bucket)?;
    fronts.cli(&format!(
        "cluster config --set quipu.bucket.url={}",
        bucket.display()
    ))?;
    let mut channel = fronts.amqp()?;
    channel.declare("pay:q", &[])?;
    fronts.pipe("lost", "produce pay:q")?;
    eventually("a restore point", || fronts.cli("remote save").is_ok());
    // Restored records are only in the bucket.
    channel.delete("pay:q")?;
    fronts.cli("topic restore pay:q")?;
    let topic: Value = serde_json::from_str(&fronts.cli("topic describe pay:q --json")?)?;
    for cluster in std::fs::read_dir(&bucket)? {
        let objects = cluster?.path().join(topic["id"].as_str().unwrap());
        if objects.is_dir() {
            std::fs::remove_dir_all(objects)?;
        }
    }
    channel.declare("pay:q", &[])?;
    fronts.pipe("intact", "produce pay:q")?;
    assert_refused(fronts.cli("remote verify"), "missing or corrupt");
    let trim = |before: u64| {
        fronts.cli(&format!(
            "topic delete-records pay:q --partition 0 --before {before} --yes"
        ))
    };
    assert_refused(trim(2), "from offset 1 on");
    trim(1)?;
    assert_eq!(channel.get("pay:q", true)?.as_deref(), Some("intact"));
    Ok(())
}
