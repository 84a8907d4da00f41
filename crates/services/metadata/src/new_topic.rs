//! The request for a new topic.

use std::collections::HashMap;

use quipu_model::NodeId;
use quipu_proto::peer::v1::{CreateTopic, PartitionPlacement};

/// The parameters of a new topic.
#[derive(Clone, Debug)]
pub struct NewTopic {
    pub name: String,
    /// `None` means the default.
    pub partitions: Option<u32>,
    /// `None` means the default of the cluster.
    pub replication_factor: Option<u32>,
    /// The replicas of each partition. If it is set, the two numbers above are ignored. If it is
    /// empty, the controller selects the nodes.
    pub placement: Vec<Box<[NodeId]>>,
    pub settings: HashMap<String, String>,
}

impl From<NewTopic> for CreateTopic {
    fn from(new: NewTopic) -> Self {
        Self {
            name: new.name,
            partitions: new.partitions.unwrap_or_default(),
            replication_factor: new.replication_factor.unwrap_or_default(),
            config: new.settings,
            placement: new.placement.iter().map(|nodes| placement(nodes)).collect(),
            is_automatic: false,
        }
    }
}

pub(crate) fn placement(replicas: &[NodeId]) -> PartitionPlacement {
    let replicas = replicas.iter().map(|node| node.get());
    PartitionPlacement {
        replicas: replicas.collect(),
    }
}
