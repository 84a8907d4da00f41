//! Users, ACLs and the history, through the client.

use quipu_client::{Client, ErrorReason, Offset, UserChange};
use quipu_model::acl::{
    Acl,
    Operation::{Describe, Read},
    PatternType, Permission, Principal, ResourceType,
};

use super::fixture::{HOUR_MS, SecureNode, TOPIC, acls, cluster, config, topic};
use crate::support::Node;

fn new_user() -> UserChange {
    UserChange {
        create: true,
        password: Some("hunter2".into()),
        access_key: Some("hunter2-hunter2-hunter2".into()),
        add_roles: vec!["analysts".into()],
        ..UserChange::default()
    }
}

#[tokio::test]
async fn users_are_listed_and_recorded_without_their_secrets() {
    let secure = SecureNode::start().await;
    let access = secure.admin.access();
    access.alter_user("lovelace", new_user()).await.unwrap();
    assert!(
        access
            .alter_user("lovelace", new_user())
            .await
            .unwrap_err()
            .is(ErrorReason::UserAlreadyExists)
    );
    let user = access.list_users().await.unwrap().remove(0);
    assert_eq!(
        (user.name.as_str(), user.has_access_key),
        ("lovelace", true)
    );
    assert_eq!(user.mechanisms, ["SCRAM-SHA-256", "SCRAM-SHA-512"]);
    assert_eq!(user.roles, ["analysts"]);
    access.delete_user("lovelace").await.unwrap();
    assert!(
        access
            .delete_user("lovelace")
            .await
            .unwrap_err()
            .is(ErrorReason::UnknownUser)
    );

    let (mut history, mut next) = (Vec::new(), Some(Offset::ZERO));
    while let Some(from) = next {
        let page = access.history(from).await.unwrap();
        history.extend(page.entries);
        next = page.next_offset;
    }
    assert!(!format!("{history:?}").contains("hunter2"));
    history.retain(|entry| entry.description.contains("lovelace"));
    let authors: Vec<_> = history
        .iter()
        .map(|entry| entry.principal.as_deref())
        .collect();
    assert_eq!(authors, [Some("User:admin"); 2]);
    assert_eq!(
        access.history(Offset::new(u64::MAX)).await.unwrap().entries,
        []
    );
    secure.stop().await;
}

#[tokio::test]
async fn check_returns_the_deciding_acl() {
    let secure = SecureNode::start().await;
    let (access, ada) = (secure.admin.access(), Principal::user("ada").unwrap());
    access.alter_user("ada", new_user()).await.unwrap();
    let base = acls("ada", &[topic(Read)]).remove(0);
    let both = [
        Acl {
            principal: Principal::role("analysts").unwrap(),
            pattern_type: PatternType::Prefixed,
            ..base.clone()
        },
        Acl {
            host: Some([10, 0, 0, 1].into()),
            permission: Permission::Deny,
            ..base
        },
    ];
    access.create_acls(&both).await.unwrap();
    for acl in &both {
        let decision = access
            .check(&ada, acl.host, Read, ResourceType::Topic, TOPIC)
            .await
            .unwrap();
        assert_eq!(decision.allowed, acl.permission == Permission::Allow);
        assert_eq!(decision.acl.as_ref(), Some(acl));
    }
    assert_eq!(access.delete_acls(&both[..1]).await.unwrap(), both[..1]);
    assert_eq!(access.delete_acls(&both).await.unwrap(), both[1..]);
    secure.stop().await;
}

#[tokio::test]
async fn list_of_acls_may_exceed_the_default_message_limit() {
    let secure = SecureNode::start().await;
    let base = acls(&"u".repeat(255), &[topic(Read)]).remove(0);
    let all: Vec<_> = (0..9000)
        .map(|number| Acl {
            name: format!("{number:0255}"),
            ..base.clone()
        })
        .collect();
    for chunk in all.chunks(1500) {
        secure.admin.access().create_acls(chunk).await.unwrap();
    }
    assert!(secure.admin.access().list_acls().await.unwrap() == all);
    secure.stop().await;
}

#[tokio::test]
async fn insecure_node_has_a_history_but_no_users() {
    let node = Node::start().await;
    let access = Client::connect(config(&node, None, None))
        .await
        .unwrap()
        .access();
    assert!(
        access
            .alter_user("ada", new_user())
            .await
            .unwrap_err()
            .is(ErrorReason::SecurityDisabled)
    );
    assert_ne!(access.history(Offset::ZERO).await.unwrap().entries, []);
    node.stop().await;
}

#[tokio::test]
async fn acl_for_a_subject_applies_to_its_certificate() {
    let secure = SecureNode::start().await;
    let tls = Some(secure.certs.user("intern", HOUR_MS));
    let intern = Client::connect(config(&secure.node, tls, None))
        .await
        .unwrap();
    assert!(intern.access().list_acls().await.is_err());
    secure.allow("CN=intern", &[cluster(Describe)]).await;
    assert_eq!(intern.access().list_acls().await.unwrap().len(), 1);
    secure.stop().await;
}

#[tokio::test]
async fn acl_for_a_subject_that_a_rule_renames_is_refused() {
    let secure = SecureNode::start_with(|security| {
        security.tls.rules.principal_rules = "RULE:CN=([^,]*).*/$1/".parse().unwrap();
    })
    .await;
    let access = secure.admin.access();
    let right = [(Read, ResourceType::Topic, TOPIC)];
    let refused = access
        .create_acls(&acls("CN=intern,O=Example", &right))
        .await;
    let error = refused.unwrap_err().to_string();
    assert!(error.contains("write User:intern"), "{error}");
    secure.stop().await;
}
