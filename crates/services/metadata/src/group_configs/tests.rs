//! Tests of the settings of groups.

use std::time::Duration;

use quipu_coordinator::group::GroupId;
use quipu_proto::{internal::v1::metadata_record::Record, peer::v1::AlterGroup};

use super::{
    GroupConfig, GroupConfigChanged, GroupConfigs, OffsetReset, PushTarget, SCHEDULER_GROUP,
    TopicId, queue_setting,
};
use crate::error::BrokerError;

fn group() -> GroupId {
    GroupId::new("g").unwrap()
}

/// Changes settings of the group. Returns whether anything changed.
fn alter(
    configs: &mut GroupConfigs,
    set: &[(&str, &str)],
    reset: &[&str],
) -> Result<bool, BrokerError> {
    let set = set.iter();
    let alter = AlterGroup {
        group: "g".to_owned(),
        set: set
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect(),
        reset: reset.iter().map(|name| (*name).to_owned()).collect(),
    };
    Ok(match configs.decide(alter)? {
        Some(Record::GroupConfigChanged(changed)) => {
            configs.apply(changed);
            true
        }
        _ => false,
    })
}

#[test]
fn listed_defaults_are_effective() {
    let mut config = GroupConfig::default();
    for (name, value) in GroupConfig::DEFAULTS {
        config.set(name, value).unwrap();
    }
    assert_eq!(config, GroupConfig::default());
}

#[test]
fn settings_apply_to_one_group_until_they_are_reset() {
    let mut configs = GroupConfigs::default();
    let set = [
        ("share.auto.offset.reset", "by_duration:P1DT2H30M0.5S"),
        ("share.record.lock.duration.ms", "1000"),
    ];
    assert!(alter(&mut configs, &set, &[]).unwrap());
    assert!(!alter(&mut configs, &set, &[]).unwrap());
    let config = configs.config(&group());
    let max_age = Duration::from_millis(((24 + 2) * 60 + 30) * 60_000 + 500);
    assert_eq!(config.offset_reset, OffsetReset::MaxAge(max_age));
    let locks = configs.queues().groups[&group()].lock_duration;
    assert_eq!(locks, Duration::from_secs(1));
    let own = configs.list(&group()).into_iter().filter(|it| it.is_own);
    assert_eq!(
        own.map(|it| it.name).collect::<Vec<_>>(),
        set.map(|it| it.0)
    );
    let other = GroupId::new("other").unwrap();
    assert_eq!(*configs.config(&other), GroupConfig::default());

    assert!(alter(&mut configs, &[], &set.map(|it| it.0)).unwrap());
    assert_eq!(*configs.config(&group()), GroupConfig::default());
    assert!(!configs.queues().groups.contains_key(&group()));
}

#[test]
fn only_amqp_switches_a_dead_letter_exchange_off() {
    use super::{AMQP_EXCHANGE_LABEL as EXCHANGE, AMQP_QUEUE_LABEL as QUEUE};
    const TOPIC: &str = "errors.deadletterqueue.topic.name";
    let declared = [
        (QUEUE, "1"),
        (TOPIC, "{topic}.{group}.dead"),
        (EXCHANGE, "true"),
    ];
    for declared in [&declared[..], &declared[..2]] {
        let mut configs = GroupConfigs::default();
        alter(&mut configs, declared, &[]).unwrap();
        alter(&mut configs, &[(TOPIC, "other")], &[]).unwrap();
        alter(&mut configs, &[(TOPIC, "")], &[]).unwrap();
        assert!(configs.config(&group()).queue.has_dead_letters);
        alter(&mut configs, &[], &[TOPIC]).unwrap();
        assert!(configs.config(&group()).queue.has_dead_letters);
        alter(&mut configs, &[(TOPIC, ""), (EXCHANGE, "false")], &[]).unwrap();
        assert!(!configs.config(&group()).queue.has_dead_letters);
    }
}

#[test]
fn a_message_has_the_time_to_live_from_when_it_was_stored() {
    use super::{AMQP_EARLIER_TTL_LABEL as EARLIER, AMQP_QUEUE_LABEL, AMQP_TTL_LABEL};
    let mut configs = GroupConfigs::default();
    for (earlier, expected) in [
        ("100 ", None),
        ("100 9", Some(9)),
        ("50 1,100 ,100 9", None),
    ] {
        let set = [
            (AMQP_QUEUE_LABEL, "1"),
            (AMQP_TTL_LABEL, "5"),
            (EARLIER, earlier),
        ];
        alter(&mut configs, &set, &[]).unwrap();
        let config = configs.config(&group());
        let ttl = |at| {
            config
                .ttl_at(quipu_model::TimestampMs::new(at))
                .map(|it| it.as_millis())
        };
        assert_eq!((ttl(99), ttl(100)), (expected, Some(5)));
    }
}

/// Stores a subscription of the group for a topic, or changes its URL.
fn subscribe(configs: &mut GroupConfigs, topic: u8, secret: bool) -> Result<bool, BrokerError> {
    let topic = TopicId::from_bytes([topic; 16]);
    let secret = secret.then(|| format!("whsec_{}", "A".repeat(32)).into());
    let mut set = PushTarget::settings(topic, "http://a.example", secret.as_ref())?;
    set.insert(queue_setting(topic), "t".to_owned());
    let set: Vec<_> = set.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
    alter(configs, &set, &[])
}

#[test]
fn push_subscription_to_a_link_local_address_has_no_settings() {
    let topic = TopicId::from_bytes([1; 16]);
    let error = PushTarget::settings(topic, "http://169.254.0.1/", None).unwrap_err();
    assert!(error.to_string().contains("link-local"), "{error}");
}

#[test]
fn push_subscription_is_hidden_and_ends_with_its_queue_or_topic() {
    let mut configs = GroupConfigs::default();
    let [first, second] = [1, 2].map(|it| TopicId::from_bytes([it; 16]));
    assert!(subscribe(&mut configs, 1, false).is_err());
    assert!(subscribe(&mut configs, 1, true).unwrap());
    assert!(!subscribe(&mut configs, 1, false).unwrap());
    alter(&mut configs, &[(&queue_setting(second), "other")], &[]).unwrap();
    assert_eq!(
        Vec::from_iter(configs.subscriptions().keys()),
        [&(first, group())]
    );
    assert!(!format!("{configs:?} {:?}", configs.given(&group())).contains("whsec_"));

    alter(&mut configs, &[], &[&queue_setting(first)]).unwrap();
    alter(&mut configs, &[(&queue_setting(first), "t")], &[]).unwrap();
    assert!(configs.subscriptions().is_empty());

    subscribe(&mut configs, 2, true).unwrap();
    configs.forget_subscriptions(second);
    alter(&mut configs, &[("quipu.share.order", "key")], &[]).unwrap();
    assert!(configs.subscriptions().is_empty());
}

#[test]
fn invalid_settings_are_rejected() {
    let mut configs = GroupConfigs::default();
    for (name, value) in [
        ("share.auto.offset.reset", "newest"),
        ("share.auto.offset.reset", "by_duration:P"),
        ("share.auto.offset.reset", "by_duration:-P1D"),
        ("share.auto.offset.reset", "by_duration:PT1X"),
        ("share.record.lock.duration.ms", "999"),
        ("share.delivery.count.limit", "0"),
        ("share.isolation.level", "none"),
        ("share.session.timeout.ms", "5000"),
        ("retention.ms", "5000"),
        ("quipu.share.backoff.ms", "1,soon"),
        ("quipu.share.filter.key", "a)(b"),
        ("quipu.share.filter.header", "region"),
        ("quipu.share.order", "random"),
        ("errors.deadletterqueue.topic.name", "{queue}.dead"),
    ] {
        assert!(
            alter(&mut configs, &[(name, value)], &[]).is_err(),
            "{name}={value}"
        );
    }
}

#[test]
fn first_change_after_the_last_topic_keeps_only_its_own_settings() {
    let (filter, limit) = ("quipu.share.filter.key", "share.delivery.count.limit");
    let (gone, mut configs) = (TopicId::from_bytes([1; 16]), GroupConfigs::default());
    alter(
        &mut configs,
        &[(&queue_setting(gone), "t"), (filter, "eu")],
        &[],
    )
    .unwrap();
    let change = AlterGroup {
        group: "g".to_owned(),
        set: [(limit.to_owned(), "9".to_owned())].into(),
        reset: Vec::new(),
    };
    assert_eq!(configs.without_leftovers(change.clone(), |_| true), change);
    let reset = configs.without_leftovers(change, |_| false).reset;
    let reset: Vec<_> = reset.iter().map(String::as_str).collect();
    alter(&mut configs, &[(limit, "9")], &reset).unwrap();
    assert_eq!(configs.setting(&group(), filter), None);

    let topic = quipu_model::TopicName::new("t").unwrap();
    let next = configs.change_for_queue((&topic, &group()), [].into(), |_| false);
    let next = next.unwrap();
    assert!(
        next.reset.is_empty() && !next.set.contains_key(limit),
        "{next:?}"
    );
}

#[test]
fn change_concerns_only_its_group_and_its_topics() {
    let [jobs, mails] = [1, 2].map(|byte| TopicId::from_bytes([byte; 16]));
    let before = GroupConfigs::default();
    let mut after = before.clone();
    after.apply(GroupConfigChanged {
        group: "workers".into(),
        config: [(queue_setting(jobs), "true".to_owned())].into(),
    });
    let group = |name| [GroupId::new(name).unwrap()];
    let is_same = |topic, groups: &[GroupId]| {
        after.has_version(&before.version(topic, groups.iter().cloned()))
    };
    assert!(is_same(mails, &group(SCHEDULER_GROUP)));
    assert!(!is_same(mails, &group("workers")));
    assert!(!is_same(jobs, &[]));
}
