//! The parts of a response that depend on further rights.

use quipu_model::acl::{
    Operation::{Create, Describe, DescribeConfigs, Read},
    ResourceType::{Cluster, Group, Topic, TransactionalId},
};

use super::{
    NO_ERRORS, acls::any_acl, add, build, codes, requests::*, transaction_requests::*,
    with_secure_node,
};
use crate::wire::messages::{
    delete_acls_request::DeleteAclsRequest, fetch_request::FetchRequest,
    metadata_request::MetadataRequest,
};

#[test]
fn lists_and_authorized_operations_follow_the_rights() {
    with_secure_node(async |node| {
        let target = Target::create(&mut node.admin().await).await;
        let all = build(|r: &mut MetadataRequest| {
            r.topics = None;
            r.include_topic_authorized_operations = true;
            r.include_cluster_authorized_operations = true;
        });
        let mut nobody = node.user("nobody", &[]).await;
        assert_eq!(nobody.ask(&all).await.topics, []);
        assert_eq!(nobody.ask_until_ok(&list_groups(&target)).await.groups, []);

        let mut reader = node.user("reader", &[(Read, Topic), (Read, Group)]).await;
        let read_and_describe = (1 << 3) | (1 << 8);
        let listed = reader.ask_in(&all, 10).await;
        assert_eq!(
            (listed.topics.len(), listed.cluster_authorized_operations),
            (1, 0)
        );
        assert_eq!(
            listed.topics[0].topic_authorized_operations,
            read_and_describe
        );
        let mut request = describe_groups(&target);
        request.include_authorized_operations = true;
        let groups = reader.ask(&request).await.groups;
        assert_eq!(groups[0].authorized_operations, read_and_describe);

        let mut operator = node.user("operator", &[(Describe, Cluster)]).await;
        assert_eq!(
            operator
                .ask_in(&all, 10)
                .await
                .cluster_authorized_operations,
            1 << 8
        );
        assert_eq!(operator.ask(&list_groups(&target)).await.groups.len(), 2);
        let dirs = operator.ask(&describe_log_dirs(&target)).await.results;
        assert!(dirs[0].topics.iter().any(|it| &*it.name == "orders"));
        assert_eq!(
            reader.ask_in(&describe_log_dirs(&target), 1).await.results,
            []
        );
    });
}

#[test]
fn transactions_reveal_only_what_the_client_may_describe() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let target = Target::create(&mut admin).await;
        let producer = admin.ask_until_ok(&init_transactions(&target)).await;
        let mut adding = add_partitions_to_txn(&target);
        (adding.producer_id, adding.producer_epoch) =
            (producer.producer_id, producer.producer_epoch);
        admin.ask_until_ok(&adding).await;
        let (list, describe) = (list_transactions(&target), describe_transactions(&target));

        let mut client = node.user("ada", &[]).await;
        assert_eq!(client.ask_until_ok(&list).await.transactions, []);
        for (resource, topics) in [(TransactionalId, 0), (Topic, 1)] {
            node.user("ada", &[(Describe, resource)]).await;
            assert_eq!(client.ask_until_ok(&list).await.transactions.len(), 1);
            let described = client.ask_until_ok(&describe).await.transactions;
            assert_eq!(described[0].topics.len(), topics);
        }
    });
}

#[test]
fn ids_do_not_reveal_the_names_of_forbidden_topics() {
    with_secure_node(async |node| {
        let target = Target::create(&mut node.admin().await).await;
        let mut client = node.user("ada", &[(Read, Group)]).await;
        let by_id =
            build(|r: &mut MetadataRequest| add(r.topics.insert(Vec::new())).topic_id = target.id);
        let responses = (
            client.ask(&by_id).await,
            client.ask(&produce(&target)).await,
            client.ask(&share_fetch(&target)).await,
            client.ask(&delete_topics(&target)).await,
        );
        assert_eq!(codes(&responses), [29; 4]);
        assert!(!format!("{responses:?}").contains(target.topic));
    });
}

#[test]
fn creation_needs_its_right_and_reveals_nothing_else() {
    with_secure_node(async |node| {
        let target = Target::create(&mut node.admin().await).await;
        let named = |topic| Target {
            topic,
            ..target.clone()
        };
        let mut reader = node.user("reader", &[(Describe, Topic)]).await;
        assert_eq!(codes(&reader.ask(&metadata(&named("o.a"))).await), [29]);
        assert_eq!(
            codes(&reader.ask_in(&delete_topics(&named("o.a")), 5).await),
            [3]
        );

        let mut creator = node.user("creator", &[(Create, Topic)]).await;
        for name in ["o.a", "o_a"] {
            let created = &creator.ask(&create_topics(&named(name))).await.topics[0];
            assert_eq!(
                (created.error_code, created.topic_config_error_code),
                (0, 29)
            );
            assert!(created.configs.as_ref().is_none_or(Vec::is_empty));
        }
        node.user("creator", &[(DescribeConfigs, Topic), (Describe, Topic)])
            .await;
        let created = &creator.ask(&create_topics(&named("o.b"))).await.topics[0];
        assert!(!created.configs.as_ref().unwrap().is_empty());
        assert_eq!(
            codes(&creator.ask(&create_topics(&named("o_b"))).await),
            [17]
        );
        creator.ask_until_ok(&metadata(&named("o.c"))).await;
    });
}

#[test]
fn describing_members_needs_their_topics() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let target = Target::create(&mut admin).await;
        let mut join = share_group_heartbeat(&target);
        join.member_epoch = 0;
        admin.ask_until_ok(&join).await;
        let mut client = node.user("ada", &[(Describe, Group)]).await;
        assert_eq!(
            codes(&client.ask(&share_group_describe(&target)).await),
            [29]
        );
        node.user("ada", &[(Describe, Topic)]).await;
        assert_eq!(
            codes(&client.ask(&share_group_describe(&target)).await),
            NO_ERRORS
        );
    });
}

#[test]
fn super_users_cannot_read_internal_topics() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let mut target = Target::create(&mut admin).await;
        for (topic, code) in [("__consumer_offsets", 29), ("__cluster_metadata", 3)] {
            target.topic = topic;
            assert_eq!(codes(&admin.ask_in(&fetch(&target), 12).await), [code]);
        }
    });
}

#[test]
fn long_poll_delivers_nothing_after_its_acl_is_deleted() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let target = Target::create(&mut admin).await;
        let mut client = node.user("ada", &[(Read, Topic)]).await;
        client.ask_until_ok(&fetch(&target)).await;
        client.post(&crate::tests::fetch_at(0, 200_000), 12).await;
        let filters = vec![any_acl()];
        admin.ask_until_ok(&DeleteAclsRequest { filters }).await;
        admin.ask_until_ok(&produce(&target)).await;
        assert_eq!(codes(&client.response::<FetchRequest>(12).await), [29]);
    });
}
