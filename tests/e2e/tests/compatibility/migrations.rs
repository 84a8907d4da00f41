//! Checks that a cluster has stored what older releases have left out of their data.

use anyhow::{Result, ensure};
use serde_json::json;

use super::steps::{Step, Target, repeat, words};
use crate::roles::fronts::Channel;

/// A topic of the archives that belongs to a queue or a stream.
struct Owned {
    topic: &'static str,
    owner: &'static str,
    role: &'static str,
}

const OWNED: [Owned; 3] = [
    Owned {
        topic: "vh-shop.billing",
        owner: "shop/billing:invoices",
        role: "amqp-queue",
    },
    Owned {
        topic: "journal",
        owner: "journal",
        role: "amqp-stream",
    },
    Owned {
        topic: "orders_._new",
        owner: "orders:new",
        role: "redis-stream",
    },
];

/// AMQP and Redis came with the same release. Data without them needs no migration.
fn has_fronts(target: &Target<'_>) -> Result<bool> {
    Ok(target.command("topic list")?.contains("journal"))
}

/// Waits until the topics of AMQP and Redis Streams have their roles and their owners' names.
pub(super) fn has_roles(target: &Target<'_>) -> Result<()> {
    if !has_fronts(target)? {
        return Ok(());
    }
    for Owned { topic, owner, role } in OWNED {
        target.read(&[Step::Json {
            arguments: words(&format!("topic describe {owner} --json")),
            output: vec![json!({"role": role, "owner": owner})],
        }])?;
        if topic == owner {
            continue;
        }
        // A description can have an inferred role, but the metric has only stored ones.
        let labels = format!(r#"role="{role}",owner="{owner}""#);
        repeat(|| {
            let metrics = target.first().broker.get("/metrics", None)?;
            ensure!(metrics.contains(&labels), "no metric has {labels}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until the metadata has the name of the AMQP queue on a log, which only clusters have.
pub(super) fn has_names(target: &Target<'_>) -> Result<()> {
    if !has_fronts(target)? {
        return Ok(());
    }
    repeat(|| {
        let groups = target.command("group list --json")?;
        let is_named = groups.contains(r#""owner":"audit:trail""#);
        ensure!(is_named, "no group has the name of its queue: {groups}");
        Ok(())
    })
}

/// Waits until an AMQP queue signs user ids. It leaves messages that the archive does not expect.
pub(super) fn has_keys(target: &Target<'_>) -> Result<()> {
    if !has_fronts(target)? {
        return Ok(());
    }
    repeat(|| {
        Channel::open(&target.first().amqp)?.publish_with_user_id("held", "probe")?;
        let records = target.command("consume held --format json")?;
        let is_signed = records.contains("quipu-amqp-signature");
        ensure!(is_signed, "the queue has no key: {records:.4000}");
        Ok(())
    })
}
