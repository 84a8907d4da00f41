//! Reads which dead letters were redriven. Clients store this as the committed offsets of a group.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use futures::future::join_all;
use quipu_coordinator::group::{CommittedPosition, GroupId};
use quipu_model::{NodeId, RedrivenOffsets, TopicName};
use quipu_node::Coordinated;
use quipu_proto::peer::v1::{ReadRedrivesRequest, ReadRedrivesResponse, Redrive, RedriveOffset};
use tokio::time::timeout;

use super::{Sampler, peers};

/// How long a read waits for a local coordinator.
const COORDINATOR_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of topics in one call.
const MAX_TOPICS: usize = 256;

/// The handled dead letters of a topic, by partition.
pub(super) type Handled = HashMap<u32, RedrivenOffsets>;

/// Returns `None` if the name is too long. Such a topic cannot be redriven.
fn group_of(topic: &str, page: u32) -> Option<GroupId> {
    GroupId::new(&RedrivenOffsets::group_of(topic, page)).ok()
}

/// Returns the redrives of dead-letter topics. Omits a topic if a coordinator does not respond.
pub(super) async fn read(sampler: &Sampler, topics: Vec<TopicName>) -> HashMap<String, Handled> {
    let topics = topics.iter().map(ToString::to_string).collect();
    let first_pages = read_page(sampler, topics, 0).await.into_iter();
    let reads = first_pages.map(|(topic, first)| async move {
        let handled = with_further_pages(sampler, &topic, first).await?;
        Some((topic, handled))
    });
    join_all(reads).await.into_iter().flatten().collect()
}

async fn with_further_pages(sampler: &Sampler, topic: &str, first: Redrive) -> Option<Handled> {
    let (mut handled, mut users) = (Handled::new(), BTreeMap::<u32, Vec<u32>>::new());
    for (partition, RedriveOffset { offset, metadata }) in first.offsets {
        handled.insert(partition, RedrivenOffsets::decode(offset, &metadata));
        for page in RedrivenOffsets::pages_in(&metadata) {
            users.entry(page).or_default().push(partition);
        }
    }
    for (page, partitions) in users {
        let mut read = read_page(sampler, vec![topic.to_owned()], page).await;
        for (partition, stored) in read.remove(topic)?.offsets {
            if partitions.contains(&partition) {
                handled.get_mut(&partition)?.add_page(&stored.metadata);
            }
        }
    }
    Some(handled)
}

async fn read_page(sampler: &Sampler, topics: Vec<String>, page: u32) -> HashMap<String, Redrive> {
    let mut redrives = HashMap::new();
    let mut by_coordinator = HashMap::<NodeId, Vec<String>>::new();
    for topic in topics {
        let group = group_of(&topic, page);
        match group.and_then(|group| sampler.node.coordinator_key(Coordinated::Group(&group))) {
            None => drop(redrives.insert(topic, Redrive::default())),
            Some(key) => {
                if let Some(coordinator) = sampler.node.leader_of(key) {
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
                page,
            };
            calls.push(async move {
                if coordinator == sampler.node.id {
                    return read_here(sampler, request).await;
                }
                let asking = peers::ask(sampler, coordinator, |mut client| async move {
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

pub(super) async fn read_here(
    sampler: &Sampler,
    request: ReadRedrivesRequest,
) -> ReadRedrivesResponse {
    let page = request.page;
    let reads = request.topics.into_iter().map(|topic| async move {
        let redrive = timeout(COORDINATOR_TIMEOUT, read_topic(sampler, &topic, page)).await;
        Some((topic, redrive.ok()??))
    });
    let redrives = join_all(reads).await.into_iter().flatten().collect();
    ReadRedrivesResponse { redrives }
}

async fn read_topic(sampler: &Sampler, topic: &str, page: u32) -> Option<Redrive> {
    let (id, group) = (
        sampler.node.table.topic(topic).ok()?.topic.id,
        group_of(topic, page)?,
    );
    let key = sampler.node.coordinator_key(Coordinated::Group(&group))?;
    let coordinator = sampler.groups.coordinator(key.partition)?;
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
