use quipu_model::{TimestampMs, TopicConfig};
use quipu_proto::peer::v1::{
    ChangeRequest, ChangeResponse, CreateTopic, DeleteTopic, RegisterNode, ReserveProducerIds,
};
use quipu_replication::{NoPeers, Replicator, StartMode};
use quipu_storage::{
    StoreConfig, UnrecoveredStore,
    io::{FaultyDisk, ManualClock},
};

use super::*;
use crate::{METADATA_KEY, NodeAddress, QuorumLost};

const NODE: NodeId = NodeId::new(1);

#[derive(Debug)]
pub(in crate::controller) struct Alone;

#[tonic::async_trait]
impl ControllerChannel for Alone {
    fn address_of(&self, _: NodeId) -> Option<NodeAddress> {
        None
    }

    fn unreachable_nodes(&self) -> Vec<NodeId> {
        Vec::new()
    }

    fn lost_quorum(&self, _: &[NodeId]) -> Option<QuorumLost> {
        None
    }

    async fn send_change(
        &self,
        _: &str,
        _: ChangeRequest,
        _: tokio::time::Instant,
    ) -> Result<ChangeResponse, BrokerError> {
        Err(no_leader_error())
    }
}

fn create() -> Change {
    Change::CreateTopic(CreateTopic {
        name: "t".to_owned(),
        ..CreateTopic::default()
    })
}

fn batch_with_node() -> Batch {
    let mut batch = Batch::new(&MetadataImage::empty(&[NODE]));
    let register = Change::RegisterNode(RegisterNode {
        node_id: 1,
        address: "host:9093".to_owned(),
        directory_id: vec![1; 16].into(),
        feature_level: crate::FEATURE_LEVEL,
        ..RegisterNode::default()
    });
    let records = decide_avoiding(batch.image().unwrap(), register, &[]).unwrap();
    assert!(batch.add(records, None));
    batch
}

/// Nothing applies the batches of this leader.
async fn leader() -> (Replicator, Partition, Arc<Committer>) {
    let clock = Arc::new(ManualClock::new(TimestampMs::new(1)));
    let opened = UnrecoveredStore::open(
        Arc::new(FaultyDisk::new(1)),
        clock.clone(),
        StoreConfig::default(),
    );
    let store = Arc::new(opened.unwrap().recover().unwrap().0);
    let replicator = Replicator::new(NODE, store, Arc::new(NoPeers));
    let starting = replicator.start(
        METADATA_KEY,
        StartMode::Bootstrap(&[NODE]),
        TopicConfig::default(),
    );
    let partition = starting.await.unwrap();
    partition.wait_leader(Controller::TIMEOUT).await.unwrap();
    let image = batch_with_node().image().unwrap().clone();
    let (metadata, channel) = (Arc::new(Metadata::from_image(image)), Arc::new(Alone) as _);
    let committer = Committer::new(&partition, &metadata, clock, &channel);
    (replicator, partition, committer)
}

#[tokio::test]
async fn a_leader_waits_for_a_slow_change_for_as_long_as_it_leads() {
    let (_replicator, partition, committer) = leader().await;
    let batch = records::to_batch(batch_with_node().records, TimestampMs::new(1)).unwrap();
    let appending = partition.append_in_epoch(partition.leader().1, batch, Controller::TIMEOUT);
    appending.await.unwrap();
    let mut waiting = Box::pin(committer.complete_image());
    assert!(
        timeout(QUORUM_CHECK_INTERVAL * 3 / 2, &mut waiting)
            .await
            .is_err()
    );
    partition.shutdown().await;
    assert_eq!(
        waiting.await.err().map(|it| it.reason),
        Some(Reason::NotLeader)
    );
}

#[tokio::test]
async fn no_decision_of_a_batch_is_answered_unless_the_batch_is_stored() {
    let (_replicator, partition, committer) = leader().await;
    // The log refuses the batch of another epoch. The second change would be refused as a
    // duplicate.
    let other = LeaderEpoch::new(partition.leader().1.get() + 1);
    let change = || committer.change(other, (create(), None), None);
    let answers = <[_; 2]>::from(tokio::join!(change(), change()));
    let reasons = answers.map(|it| it.err().map(|it| it.reason));
    assert_eq!(reasons, [Some(Reason::NotLeader); 2]);
}

#[test]
fn each_change_of_a_batch_sees_the_earlier_ones() {
    let mut batch = batch_with_node();
    let mut make = |change| {
        let image = batch.image().unwrap();
        let first_producer_id = image.next_producer_id;
        let records = decide_avoiding(image, change, &[]).map_err(|it| it.reason)?;
        assert!(batch.add(records, None));
        Ok(first_producer_id)
    };
    let create = create();
    let delete = Change::DeleteTopic(DeleteTopic {
        name: "t".to_owned(),
    });
    let reserve = Change::ReserveProducerIds(ReserveProducerIds {
        node_id: 1,
        count: 10,
    });
    let first = make(create.clone()).unwrap();
    for (change, expected) in [
        (&create, Err(Reason::TopicAlreadyExists)),
        (&reserve, Ok(0)),
        (&delete, Ok(10)),
        (&delete, Err(Reason::UnknownTopic)),
        (&reserve, Ok(10)),
        (&create, Ok(20)),
    ] {
        let reserved = make(change.clone()).map(|it| it - first);
        assert_eq!(reserved, expected, "{change:?}");
    }
}
