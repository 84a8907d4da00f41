use quipu_proto::{
    internal::v1::metadata_record::Record,
    v1::{AlterQuotaRequest, QuotaUser},
};

use super::{ClientQuotas, MAX_QUOTAS, Quota, SharedBy, Traffic};

fn alter(client: Option<&str>, produce: Option<u64>, fetch: Option<u64>) -> AlterQuotaRequest {
    AlterQuotaRequest {
        user: None,
        client_id: client.map(str::to_owned),
        produce_bytes_per_second: produce,
        fetch_bytes_per_second: fetch,
    }
}

/// Applies a change. Returns whether it changed anything.
fn apply_change(quotas: &mut ClientQuotas, alter: AlterQuotaRequest) -> bool {
    match quotas.decide(alter).unwrap() {
        Some(Record::ClientQuotaChanged(changed)) => {
            quotas.apply(changed);
            true
        }
        Some(Record::UserQuotaChanged(quota)) => {
            quotas.set(quota);
            true
        }
        None => false,
        Some(other) => panic!("{other:?}"),
    }
}

fn rate(quotas: &ClientQuotas, client: &str, traffic: Traffic) -> Option<(u64, bool)> {
    let rate = quotas.rate("ada", client, traffic)?;
    Some((rate.per_second.get(), !rate.for_any_client_id))
}

#[test]
fn client_quota_overrides_the_default() {
    let mut quotas = ClientQuotas::default();
    assert_eq!(rate(&quotas, "a", Traffic::Produce), None);
    assert!(apply_change(&mut quotas, alter(None, Some(100), Some(200))));
    assert!(apply_change(&mut quotas, alter(Some("a"), Some(7), None)));
    assert!(!apply_change(
        &mut quotas,
        alter(Some("a"), Some(7), Some(0))
    ));
    assert_eq!(rate(&quotas, "a", Traffic::Produce), Some((7, true)));
    assert_eq!(rate(&quotas, "a", Traffic::Fetch), Some((200, false)));
    assert_eq!(rate(&quotas, "b", Traffic::Produce), Some((100, false)));
    let listed: Vec<_> = quotas.list().into_iter().map(|it| it.client_id).collect();
    assert_eq!(listed, [None, Some("a".to_owned())]);

    assert!(apply_change(
        &mut quotas,
        alter(Some("a"), Some(0), Some(0))
    ));
    assert!(apply_change(&mut quotas, alter(None, Some(0), None)));
    let left = Quota {
        fetch_bytes_per_second: Some(200),
        ..Quota::default()
    };
    assert_eq!(quotas.list(), [left]);
}

#[test]
fn number_of_quotas_is_limited() {
    let mut quotas = ClientQuotas::default();
    for number in 0..MAX_QUOTAS {
        apply_change(&mut quotas, alter(Some(&number.to_string()), Some(1), None));
    }
    for refused in ["new", &"x".repeat(256)] {
        assert!(quotas.decide(alter(Some(refused), Some(1), None)).is_err());
    }
    assert!(apply_change(
        &mut quotas,
        alter(Some("0"), Some(0), Some(5))
    ));
    assert!(apply_change(&mut quotas, alter(None, Some(1), None)));
    assert!(apply_change(&mut quotas, alter(Some("1"), Some(0), None)));
    assert!(apply_change(&mut quotas, alter(Some("new"), Some(1), None)));
}

fn user(name: Option<&str>, per_client_id: bool) -> Option<QuotaUser> {
    Some(QuotaUser {
        name: name.map(str::to_owned),
        per_client_id,
    })
}

#[test]
fn eight_levels_apply_in_the_order_of_kafka() {
    let levels = [
        (
            user(Some("ada"), true),
            Some("a"),
            SharedBy::UserAndClientId,
        ),
        (user(Some("ada"), true), None, SharedBy::UserAndClientId),
        (user(Some("ada"), false), None, SharedBy::User),
        (user(None, true), Some("a"), SharedBy::UserAndClientId),
        (user(None, true), None, SharedBy::UserAndClientId),
        (user(None, false), None, SharedBy::User),
        (None, Some("a"), SharedBy::ClientId),
        (None, None, SharedBy::ClientId),
    ];
    let set = |user, id, rate| AlterQuotaRequest {
        user,
        ..alter(id, Some(rate), None)
    };
    let mut quotas = ClientQuotas::default();
    for (level, (user, id, _)) in (1..).zip(levels.clone()) {
        assert!(apply_change(&mut quotas, set(user, id, level)));
    }
    assert_eq!((quotas.list().len(), quotas.named), (8, 5));
    for (level, (user, id, shared_by)) in (1..).zip(levels) {
        let rate = quotas.rate("ada", "a", Traffic::Produce).unwrap();
        assert_eq!((rate.per_second.get(), rate.shared_by), (level, shared_by));
        assert!(apply_change(&mut quotas, set(user, id, 0)));
    }
    assert_eq!((quotas.list().len(), quotas.named), (0, 0));
    assert!(quotas.by_user.named.is_empty());
}

#[test]
fn invalid_users_are_rejected() {
    for (user, id) in [
        (user(Some(""), false), None),
        (user(None, false), Some("a")),
    ] {
        let change = AlterQuotaRequest {
            user,
            ..alter(id, Some(1), None)
        };
        assert!(ClientQuotas::default().decide(change).is_err());
    }
}

#[test]
fn quota_of_any_owner_ends_the_shortcut_for_no_quotas() {
    let user = |name: Option<&str>, per_client_id| {
        Some(QuotaUser {
            name: name.map(str::to_owned),
            per_client_id,
        })
    };
    for (user, client) in [
        (None, None),
        (None, Some("app")),
        (user(None, false), None),
        (user(None, true), None),
        (user(None, true), Some("app")),
        (user(Some("ada"), false), None),
        (user(Some("ada"), true), None),
        (user(Some("ada"), true), Some("app")),
    ] {
        let mut quotas = ClientQuotas::default();
        for (produce, is_empty) in [(5, false), (0, true)] {
            let change = AlterQuotaRequest {
                user: user.clone(),
                ..alter(client, Some(produce), None)
            };
            assert!(apply_change(&mut quotas, change));
            assert_eq!(quotas.is_empty(), is_empty, "{user:?} {client:?}");
        }
    }
}
