//! Reads which dead letters were redriven. Clients store this as the committed offsets of a group.

use std::{collections::HashMap, time::Duration};

use futures::future::join_all;
use quipu_coordinator::group::{CommittedPosition, GroupId};
use quipu_model::{NodeId, RedrivenOffsets, TopicName};
use quipu_proto::peer::v1::{ReadRedrivesRequest, ReadRedrivesResponse, Redrive, RedriveOffset};
use tokio::time::timeout;

use super::peers;
use crate::core::{Coordinated, Core};

/// How long a read waits for a local coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of topics in one call.
const MAX_TOPICS: usize = 256;

/// Returns `None` if the name is too long. Such a topic cannot be redriven.
fn group_of(topic: &str) -> Option<GroupId> {
    GroupId::new(&format!("{topic}{}", RedrivenOffsets::GROUP_SUFFIX)).ok()
}

/// Returns the redrives of dead-letter topics. Omits a topic if its coordinator does not respond.
pub(super) async fn read(core: &Core, topics: Vec<TopicName>) -> HashMap<String, Redrive> {
    let mut redrives = HashMap::new();
    let mut by_coordinator = HashMap::<NodeId, Vec<String>>::new();
    for topic in topics {
        let (topic, group) = (topic.to_string(), group_of(topic.as_str()));
        match group.and_then(|group| core.coordinator_key(Coordinated::Group(&group))) {
            None => drop(redrives.insert(topic, Redrive::default())),
            Some(key) => {
                if let Some(coordinator) = core.leader_of(key) {
                    by_coordinator.entry(coordinator).or_default().push(topic);
                }
            }
        }
    }
    let mut calls = Vec::new();
    for (coordinator, topics) in by_coordinator {
        for topics in topics.chunks(MAX_TOPICS) {
            let request = ReadRedrivesRequest {
                topics: topics.to_vec(),
            };
            calls.push(async move {
                if coordinator == core.node {
                    return read_here(core, request).await;
                }
                let asking = peers::ask(core, coordinator, |mut client| async move {
                    client.read_redrives(request).await
                });
                asking.await
            });
        }
    }
    for response in join_all(calls).await {
        redrives.extend(response.redrives);
    }
    redrives
}

pub(super) async fn read_here(core: &Core, request: ReadRedrivesRequest) -> ReadRedrivesResponse {
    let reads = request.topics.into_iter().map(|topic| async move {
        let redrive = timeout(COORDINATOR_TIMEOUT, read_topic(core, &topic)).await;
        Some((topic, redrive.ok()??))
    });
    let redrives = join_all(reads).await.into_iter().flatten().collect();
    ReadRedrivesResponse { redrives }
}

async fn read_topic(core: &Core, topic: &str) -> Option<Redrive> {
    let (id, group) = (core.table.topic(topic).ok()?.topic.id, group_of(topic)?);
    let key = core.coordinator_key(Coordinated::Group(&group))?;
    let coordinator = core.groups.coordinator(key.partition)?;
    // A read that confirms the leadership would wake the partition.
    let stored = coordinator.call(move |groups, _, _| groups.fetch(&group, None));
    let offsets = stored.await.ok()?.into_iter().filter_map(|(key, stored)| {
        let CommittedPosition::At(offset) = stored.position else {
            return None;
        };
        let (offset, metadata) = (offset.get(), stored.metadata.into());
        (key.topic == id).then_some((key.partition.get(), RedriveOffset { offset, metadata }))
    });
    Some(Redrive {
        offsets: offsets.collect(),
    })
}
