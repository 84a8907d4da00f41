//! The groups of the source, and their offsets.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use futures::future::join_all;
use parking_lot::Mutex;
use quipu_broker::mirror::{BrokerId, Each, GroupOffset, SourceGroup};
use quipu_model::{Offset, PartitionId, TopicName};

use super::{
    brokers::Brokers,
    errors::{Result, check, unanswered, unavailable},
};
use crate::{
    error::ErrorCode,
    wire::{
        Text,
        messages::{
            describe_groups_request::DescribeGroupsRequest,
            describe_share_group_offsets_request::{
                DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
            },
            list_groups_request::ListGroupsRequest,
            offset_fetch_request::{OffsetFetchRequest, OffsetFetchRequestGroup},
        },
    },
};

/// The protocols of groups that have offsets. A group that only commits has an empty one.
const PROTOCOLS: [&str; 4] = ["", "consumer", "streams", "share"];
const STATES_WITHOUT_MEMBERS: [&str; 2] = ["Empty", "Dead"];
const MAX_GROUPS_PER_REQUEST: usize = 50;

/// The offsets of groups, by name.
type Found = HashMap<String, Result<Vec<GroupOffset>>>;

#[derive(Debug)]
pub(super) struct Groups {
    brokers: Arc<Brokers>,
    /// The broker that has last listed each group, and the state that it has named, if any.
    coordinators: Mutex<HashMap<String, (BrokerId, Text)>>,
}

impl Groups {
    pub(super) fn new(brokers: Arc<Brokers>) -> Self {
        let coordinators = Mutex::default();
        Self {
            brokers,
            coordinators,
        }
    }

    pub(super) async fn list(&self) -> Result<Vec<SourceGroup>> {
        let (ids, request) = (self.brokers.ids(), ListGroupsRequest::default());
        if ids.is_empty() {
            return Err(unavailable("the brokers of the source are not known yet"));
        }
        let responses = join_all(ids.iter().map(|id| self.brokers.call(*id, &request))).await;
        let (mut groups, mut coordinators) = (Vec::new(), HashMap::new());
        for (broker, response) in ids.into_iter().zip(responses) {
            let response = response?;
            check(response.error_code, "Describe", &"its groups")?;
            for group in response.groups {
                let name = group.group_id.to_string();
                if PROTOCOLS.contains(&&*group.protocol_type)
                    && coordinators
                        .insert(name.clone(), (broker, group.group_state))
                        .is_none()
                {
                    groups.push(SourceGroup {
                        name,
                        is_share_group: &*group.protocol_type == "share",
                    });
                }
            }
        }
        *self.coordinators.lock() = coordinators;
        Ok(groups)
    }

    pub(super) async fn offsets(
        &self,
        groups: &[SourceGroup],
        stable: bool,
    ) -> Each<Vec<GroupOffset>> {
        let mut batches: BTreeMap<(BrokerId, bool), Vec<Text>> = BTreeMap::new();
        for group in groups {
            if let Some((broker, _)) = self.coordinators.lock().get(&group.name) {
                let names = batches.entry((*broker, group.is_share_group)).or_default();
                names.push(group.name.as_str().into());
            }
        }
        let calls = batches
            .into_iter()
            .map(|(kind, names)| self.ask(kind, names, stable));
        let mut found: Found = join_all(calls).await.into_iter().flatten().collect();
        let offsets = groups.iter().map(|group| {
            found
                .remove(&group.name)
                .ok_or_else(|| unanswered("group", &group.name))?
        });
        offsets.collect()
    }

    pub(super) async fn have_members(&self, groups: &[SourceGroup]) -> Each<bool> {
        let mut all = Vec::with_capacity(groups.len());
        for group in groups {
            let state = self.state(&group.name).await;
            all.push(state.map(|it| !STATES_WITHOUT_MEMBERS.contains(&&*it)));
        }
        all
    }

    /// Before Kafka 2.6, the list of the groups has no states.
    async fn state(&self, group: &str) -> Result<Text> {
        let listed = self.coordinators.lock().get(group).cloned();
        let (broker, state) = listed.ok_or_else(|| unanswered("group", group))?;
        if !state.is_empty() {
            return Ok(state);
        }
        let request = DescribeGroupsRequest {
            groups: vec![group.into()],
            include_authorized_operations: false,
        };
        let described = self.brokers.call(broker, &request).await?.groups.pop();
        let described = described.ok_or_else(|| unanswered("group", group))?;
        check(
            described.error_code,
            "Describe",
            &format_args!("group {group}"),
        )?;
        Ok(described.group_state)
    }

    /// Asks one coordinator until it has answered for all groups.
    async fn ask(
        &self,
        (broker, are_share_groups): (BrokerId, bool),
        names: Vec<Text>,
        stable: bool,
    ) -> Found {
        let (mut found, mut rest) = (Found::new(), &names[..]);
        while !rest.is_empty() {
            let some = &rest[..rest.len().min(MAX_GROUPS_PER_REQUEST)];
            let answered = match are_share_groups {
                true => self.start_offsets(broker, some).await,
                false => self.committed_offsets(broker, some, stable).await,
            };
            match answered {
                Ok(answered) => {
                    rest = &rest[answered.len().clamp(1, some.len())..];
                    found.extend(answered);
                }
                Err(error) => {
                    found.extend(rest.iter().map(|it| (it.to_string(), Err(error.clone()))));
                    break;
                }
            }
        }
        found
    }

    /// Before Kafka 3.0, a request names one group, so the answer has only the first.
    async fn committed_offsets(
        &self,
        broker: BrokerId,
        names: &[Text],
        stable: bool,
    ) -> Result<Found> {
        let mut request = OffsetFetchRequest {
            group_id: names[0].clone(),
            topics: None,
            groups: Vec::new(),
            require_stable: stable,
        };
        request
            .groups
            .extend(names.iter().map(|name| OffsetFetchRequestGroup {
                group_id: name.clone(),
                topics: None,
                ..OffsetFetchRequestGroup::default()
            }));
        let response = self.brokers.call(broker, &request).await?;
        if response.groups.is_empty() {
            let mut offsets = Offsets::new(&names[0], response.error_code);
            for topic in response.topics {
                for it in topic.partitions {
                    let position = (it.partition_index, it.committed_offset);
                    offsets.add(it.error_code, &topic.name, position, it.metadata);
                }
            }
            return Ok(Found::from([offsets.finish()]));
        }
        let groups = response.groups.into_iter().map(|group| {
            let mut offsets = Offsets::new(&group.group_id, group.error_code);
            for topic in group.topics {
                for it in topic.partitions {
                    let position = (it.partition_index, it.committed_offset);
                    offsets.add(it.error_code, &topic.name, position, it.metadata);
                }
            }
            offsets.finish()
        });
        Ok(groups.collect())
    }

    async fn start_offsets(&self, broker: BrokerId, names: &[Text]) -> Result<Found> {
        let mut request = DescribeShareGroupOffsetsRequest::default();
        request.groups.extend(
            names
                .iter()
                .map(|name| DescribeShareGroupOffsetsRequestGroup {
                    group_id: name.clone(),
                    topics: None,
                }),
        );
        let response = self.brokers.call(broker, &request).await?;
        let groups = response.groups.into_iter().map(|group| {
            let mut offsets = Offsets::new(&group.group_id, group.error_code);
            for topic in group.topics {
                for it in topic.partitions {
                    let position = (it.partition_index, it.start_offset);
                    offsets.add(it.error_code, &topic.topic_name, position, None);
                }
            }
            offsets.finish()
        });
        Ok(groups.collect())
    }
}

/// Collects the answer for one group. An error of one partition fails the group.
struct Offsets {
    group: String,
    error_code: i16,
    offsets: Vec<GroupOffset>,
}

impl Offsets {
    fn new(group: &str, error_code: i16) -> Self {
        Self {
            group: group.to_owned(),
            error_code,
            offsets: Vec::new(),
        }
    }

    fn add(
        &mut self,
        code: i16,
        topic: &str,
        (partition, offset): (i32, i64),
        metadata: Option<Text>,
    ) {
        if code != ErrorCode::None.code() {
            self.error_code = code;
        } else if let (Ok(partition), Ok(offset)) = (partition.try_into(), offset.try_into())
            && topic.len() <= TopicName::MAX_LEN
        {
            self.offsets.push(GroupOffset {
                topic: topic.to_owned(),
                partition: PartitionId::new(partition),
                offset: Offset::new(offset),
                metadata: metadata.unwrap_or_default().to_string(),
            });
        }
    }

    fn finish(self) -> (String, Result<Vec<GroupOffset>>) {
        let checked = check(
            self.error_code,
            "Describe",
            &format_args!("group {}", self.group),
        );
        (self.group, checked.map(|()| self.offsets))
    }
}
