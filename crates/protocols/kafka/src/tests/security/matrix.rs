//! The authorization matrix: every request, in every version, for clients with different rights.

use std::{collections::BTreeSet, ops::RangeInclusive};

use bytes::Bytes;
use quipu_model::acl::{
    Operation::{self, *},
    ResourceType::{self, Cluster, Group, Topic, TransactionalId},
};

use super::{
    Right, TlsClient, decode, errors, requests::*, transaction_requests::*, with_secure_node,
};
use crate::{
    dispatch::SUPPORTED_APIS,
    wire::{Call, Writer},
};

/// SaslHandshake, ApiVersions and SaslAuthenticate need no authentication.
const OPEN_KEYS: [i16; 3] = [17, 18, 36];

/// A required right, and the depth at which the last version of the response reports its absence.
type Need = (Operation, ResourceType, usize);
type WriteRequest = dyn Fn(&Target, &mut Writer, i16);

fn record_cases() -> Vec<Case> {
    vec![
        case(produce, &[(Write, Topic, 3)]),
        case(init_producer_id, &[(IdempotentWrite, Cluster, 1)]).or((Write, Topic)),
        case(fetch, &[(Read, Topic, 3)]),
        case(list_offsets, &[(Describe, Topic, 3)]),
        case(offset_for_leader_epoch, &[(Describe, Topic, 3)]),
        case(delete_records, &[(Delete, Topic, 3)]),
        case(metadata, &[(Describe, Topic, 2)]),
        case(describe_topic_partitions, &[(Describe, Topic, 2)]),
        case(create_topics, &[(Create, Topic, 2)]).or((Create, Cluster)),
        case(create_partitions, &[(Alter, Topic, 2)]),
        case(delete_topics, &[(Delete, Topic, 2)]),
    ]
}

fn group_cases() -> Vec<Case> {
    vec![
        case(find_coordinator, &[(Describe, Group, 2)]),
        case(join_group, &[(Read, Group, 1)]),
        case(sync_group, &[(Read, Group, 1)]),
        case(heartbeat, &[(Read, Group, 1)]),
        case(leave_group, &[(Read, Group, 1)]),
        case(
            consumer_group_heartbeat,
            &[(Read, Group, 1), (Describe, Topic, 1)],
        ),
        case(offset_commit, &[(Read, Group, 3), (Read, Topic, 3)]),
        case(offset_fetch, &[(Describe, Group, 2), (Describe, Topic, 4)]),
        case(offset_delete, &[(Delete, Group, 1), (Read, Topic, 3)]),
        case(list_groups, &[]),
        case(describe_groups, &[(Describe, Group, 2)]),
        case(consumer_group_describe, &[(Describe, Group, 2)]),
        case(delete_groups, &[(Delete, Group, 2)]),
        case(
            share_group_heartbeat,
            &[(Read, Group, 1), (Describe, Topic, 1)],
        ),
        case(share_group_describe, &[(Describe, Group, 2)]),
        case(share_fetch, &[(Read, Group, 1), (Read, Topic, 3)]),
        case(share_acknowledge, &[(Read, Group, 1), (Read, Topic, 3)]),
        case(
            describe_share_group_offsets,
            &[(Describe, Group, 2), (Describe, Topic, 4)],
        ),
        case(
            alter_share_group_offsets,
            &[(Read, Group, 1), (Read, Topic, 3)],
        ),
        case(
            delete_share_group_offsets,
            &[(Delete, Group, 1), (Read, Topic, 2)],
        ),
    ]
}

fn transaction_cases() -> Vec<Case> {
    vec![
        case(
            find_transaction_coordinator,
            &[(Describe, TransactionalId, 2)],
        )
        .since(1),
        case(init_transactions, &[(Write, TransactionalId, 1)]),
        case(
            produce_in_transaction,
            &[(Write, TransactionalId, 3), (Write, Topic, 3)],
        ),
        case(
            add_partitions_to_txn,
            &[(Write, TransactionalId, 3), (Write, Topic, 3)],
        ),
        case(
            add_offsets_to_txn,
            &[(Write, TransactionalId, 1), (Read, Group, 1)],
        ),
        case(
            txn_offset_commit,
            &[
                (Write, TransactionalId, 3),
                (Read, Group, 3),
                (Read, Topic, 3),
            ],
        ),
        case(end_txn, &[(Write, TransactionalId, 1)]),
        case(describe_transactions, &[(Describe, TransactionalId, 2)]),
        case(list_transactions, &[]),
        case(describe_producers, &[(Read, Topic, 3)]),
        case(write_txn_markers, &[(Alter, Cluster, 4)]),
    ]
}

fn cluster_cases() -> Vec<Case> {
    vec![
        case(describe_cluster, &[]),
        case(describe_log_dirs, &[(Describe, Cluster, 1)]).since(3),
        case(describe_quorum, &[(Describe, Cluster, 1)]),
        case(list_config_resources, &[(DescribeConfigs, Cluster, 1)]),
        case(elect_leaders, &[(Alter, Cluster, 1)]),
        case(alter_partition_reassignments, &[(Alter, Cluster, 1)]),
        case(list_partition_reassignments, &[(Describe, Cluster, 1)]),
        case(describe_client_quotas, &[(DescribeConfigs, Cluster, 1)]),
        case(alter_client_quotas, &[(AlterConfigs, Cluster, 2)]),
        case(describe_acls, &[(Describe, Cluster, 1)]),
        case(create_acls, &[(Alter, Cluster, 2)]),
        case(delete_acls, &[(Alter, Cluster, 2)]),
        case(describe_user_scram_credentials, &[(Describe, Cluster, 1)]),
        case(alter_user_scram_credentials, &[(Alter, Cluster, 2)]),
    ]
}

fn config_cases() -> Vec<Case> {
    vec![
        case(describe_configs, &[(DescribeConfigs, Topic, 2)]),
        case(describe_configs, &[(DescribeConfigs, Group, 2)]),
        case(describe_configs, &[(DescribeConfigs, Cluster, 2)]),
        case(alter_configs, &[(AlterConfigs, Topic, 2)]),
        case(alter_configs, &[(AlterConfigs, Group, 2)]),
        case(alter_configs, &[(AlterConfigs, Cluster, 2)]),
        case(incremental_alter_configs, &[(AlterConfigs, Topic, 2)]),
        case(incremental_alter_configs, &[(AlterConfigs, Group, 2)]),
        case(incremental_alter_configs, &[(AlterConfigs, Cluster, 2)]),
    ]
}

fn cases() -> Vec<Case> {
    [
        record_cases(),
        group_cases(),
        transaction_cases(),
        cluster_cases(),
        config_cases(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

struct Case {
    name: &'static str,
    key: i16,
    versions: RangeInclusive<i16>,
    flexible_from: i16,
    /// In the order in which they are checked.
    needs: &'static [Need],
    /// A right that replaces all others.
    alternative: Option<Right>,
    write: Box<WriteRequest>,
    errors: fn(Bytes, i16) -> Vec<(usize, i16)>,
}

fn case<R: Call + 'static>(sample: fn(&Target) -> R, needs: &'static [Need]) -> Case {
    let (key, (first, last), flexible_from) = R::API;
    Case {
        name: R::NAME,
        key,
        versions: first..=last,
        flexible_from,
        needs,
        alternative: None,
        write: Box::new(move |target, writer, version| sample(target).write(writer, version)),
        errors: |body, version| errors(&decode::<R>(body, version)),
    }
}

impl Case {
    fn or(self, right: Right) -> Self {
        Self {
            alternative: Some(right),
            ..self
        }
    }

    /// Omits the versions that cannot express the request or its refusal.
    fn since(self, version: i16) -> Self {
        Self {
            versions: version..=*self.versions.end(),
            ..self
        }
    }

    fn rights(&self) -> Vec<Right> {
        self.needs.iter().map(|need| (need.0, need.1)).collect()
    }

    /// Returns the depth and the code of the refusal that a client with these rights must get.
    fn refusal(&self, rights: &[Right]) -> Option<(usize, i16)> {
        let has = |needed: Right| rights.iter().any(|held| implies(*held, needed));
        if self.alternative.is_some_and(has) {
            return None;
        }
        let (_, resource_type, depth) = self.needs.iter().find(|need| !has((need.0, need.1)))?;
        let code = match resource_type {
            Topic => 29,
            Group => 30,
            Cluster => 31,
            TransactionalId => 53,
        };
        Some((*depth, code))
    }

    async fn send(&self, client: &mut TlsClient, mut target: Target, version: i16) {
        target.configured = self.needs.first().map_or(Topic, |need| need.1);
        let header_version = 1 + i16::from(version >= self.flexible_from);
        let write = |writer: &mut Writer| (self.write)(&target, writer, version);
        client
            .send_headed((self.key, version), 1, header_version, write)
            .await;
    }

    async fn call(
        &self,
        client: &mut TlsClient,
        target: Target,
        version: i16,
    ) -> Vec<(usize, i16)> {
        if self.name == "ShareAcknowledge" {
            client.ask(&share_fetch(&target)).await;
        }
        self.send(client, target, version).await;
        (self.errors)(client.receive().await.1, version)
    }

    fn check(&self, rights: &[Right], version: i16, found: &[(usize, i16)]) {
        let is_right = match self.refusal(rights) {
            None => found.iter().all(|(_, code)| !matches!(code, 29..=31 | 53)),
            Some((depth, code)) => {
                let is_older = version < *self.versions.end();
                found.iter().all(|error| error.1 == code)
                    && found.iter().any(|error| error.0 == depth || is_older)
            }
        };
        assert!(
            is_right,
            "{} {version} with {rights:?}: {found:?}",
            self.name
        );
    }
}

fn implies(held: Right, needed: Right) -> bool {
    let is_implied = matches!(
        (held.0, needed.0),
        (All, _) | (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
    );
    held == needed || held.1 == needed.1 && is_implied
}

/// Returns no right, each single right, the rights of each request, and all rights but one of them.
fn sets_of_rights() -> BTreeSet<Vec<Right>> {
    let all = ResourceType::VALUES.map(|on| Operation::VALUES.map(|operation| (operation, on)));
    let all = all.as_flattened().iter().copied();
    let mut sets = BTreeSet::from([Vec::new()]);
    sets.extend(all.clone().map(|right| vec![right]));
    for case in cases() {
        sets.insert(case.rights());
        for missing in case.rights() {
            sets.insert(all.clone().filter(|it| !implies(*it, missing)).collect());
        }
    }
    sets
}

#[test]
fn every_supported_request_is_in_the_matrix() {
    let tested: BTreeSet<_> = cases().iter().map(|it| it.key).chain(OPEN_KEYS).collect();
    assert_eq!(tested, SUPPORTED_APIS.iter().map(|api| api.0).collect());
}

#[test]
fn documented_rights_are_those_of_the_matrix() {
    let page = include_str!("../../../../../../docs/authorization.md");
    let section = page
        .split("\n## ")
        .find(|it| it.starts_with("Kafka requests"));
    let rows = section
        .unwrap()
        .lines()
        .filter(|it| it.starts_with('|'))
        .skip(2);
    let rows: Vec<_> = rows.collect();
    assert_eq!(rows.len(), cases().len());
    let text = |(operation, on): Right| format!("{operation:?} {on:?}");
    for (row, case) in rows.into_iter().zip(cases()) {
        let rights: Vec<_> = case.rights().into_iter().map(text).collect();
        let needs = match (rights.join(" and "), case.alternative) {
            (all, Some(right)) => format!("{all} or {}", text(right)),
            _ if rights.is_empty() => "nothing".to_owned(),
            (all, None) => all,
        };
        let expected = format!("| {} | {needs} |", case.name);
        assert!(row.starts_with(&expected), "{row} is not {expected}");
    }
}

#[test]
fn unauthenticated_requests_close_the_connection() {
    with_secure_node(async |node| {
        let target = Target::create(&mut node.admin().await).await;
        for case in cases() {
            let mut client = node.connect(None).await;
            case.send(&mut client, target.clone(), *case.versions.end())
                .await;
            assert!(client.is_closed().await, "{}", case.name);
        }
    });
}

#[test]
fn refusals_do_not_reveal_which_resources_exist() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let target = Target::create(&mut admin).await;
        admin.ask_until_ok(&init_transactions(&target)).await;
        for (user, rights) in [
            ("ada", &[][..]),
            ("bob", &[(All, Group), (All, TransactionalId)]),
        ] {
            let mut client = node.user(user, rights).await;
            let missing = match rights {
                [] => target.missing(),
                _ => Target {
                    topic: "other",
                    ..target.clone()
                },
            };
            for case in cases().iter().filter(|it| it.refusal(rights).is_some()) {
                for version in case.versions.clone() {
                    let existing = case.call(&mut client, target.clone(), version).await;
                    let found = case.call(&mut client, missing.clone(), version).await;
                    assert_eq!(existing, found, "{} {version}", case.name);
                }
            }
        }
    });
}

#[test]
fn requests_need_exactly_their_rights() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let mut target = Target::create(&mut admin).await;
        for (number, rights) in sets_of_rights().into_iter().enumerate() {
            let user = format!("user{number}");
            let mut client = node.user(&user, &rights).await;
            for case in cases() {
                for version in case.versions.clone() {
                    target.member.clone_from(&user);
                    let found = case.call(&mut client, target.clone(), version).await;
                    case.check(&rights, version, &found);
                    if case.name.contains("Delete") && found.is_empty() {
                        target = Target::create(&mut admin).await;
                    }
                }
            }
        }
    });
}
