//! Selects nodes for new replicas, spread over nodes and racks.

use quipu_model::NodeId;

use crate::{MetadataImage, image::Held};

/// The load of each node that may receive replicas.
#[derive(Debug)]
pub(crate) struct Placement<'a> {
    nodes: Vec<Load<'a>>,
}

#[derive(Debug)]
struct Load<'a> {
    node: NodeId,
    rack: &'a str,
    is_down: bool,
    replicas: usize,
    /// The number of partitions whose preferred leader is this node.
    leads: usize,
}

impl<'a> Placement<'a> {
    /// Creates the loads from the assignments of an image. Draining and replaced nodes are left
    /// out. Those in `down` or in maintenance get replicas only if there are too few others.
    pub(crate) fn new(image: &'a MetadataImage, down: &[NodeId]) -> Self {
        let mut nodes: Vec<_> = image
            .nodes
            .iter()
            .filter(|(node, _)| image.stays(**node))
            .map(|(node, known)| {
                let Held { replicas, leads } = image.held_by(*node);
                Load {
                    node: *node,
                    rack: &known.rack,
                    is_down: down.contains(node) || !image.takes_work(*node),
                    replicas,
                    leads,
                }
            })
            .collect();
        nodes.sort_unstable_by_key(|load| load.node);
        Self { nodes }
    }

    /// Returns the number of nodes that may receive replicas.
    pub(crate) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// Selects the nodes for a new partition. Returns fewer nodes if there are not enough. The
    /// first is the preferred leader.
    pub(crate) fn place(&mut self, replication_factor: usize) -> Vec<NodeId> {
        self.complete(Vec::new(), replication_factor)
    }

    /// Adds nodes to `chosen` until it has `replication_factor` nodes or no node is left.
    pub(crate) fn complete(
        &mut self,
        mut chosen: Vec<NodeId>,
        replication_factor: usize,
    ) -> Vec<NodeId> {
        while chosen.len() < replication_factor {
            let leads = chosen.is_empty();
            let racks: Vec<_> = chosen.iter().filter_map(|node| self.rack(*node)).collect();
            let free = self
                .nodes
                .iter_mut()
                .filter(|load| !chosen.contains(&load.node));
            let best = free.min_by_key(|load| {
                let crowded = racks
                    .iter()
                    .filter(|it| !it.is_empty() && **it == load.rack)
                    .count();
                // Balance the leaders first, because they serve all reads and writes, and then the
                // number of replicas.
                let leading = if leads { load.leads } else { 0 };
                (load.is_down, crowded, leading, load.replicas, load.node)
            });
            let Some(load) = best else { break };
            load.replicas += 1;
            load.leads += usize::from(leads);
            chosen.push(load.node);
        }
        chosen
    }

    fn rack(&self, node: NodeId) -> Option<&'a str> {
        let load = self.nodes.iter().find(|load| load.node == node)?;
        Some(load.rack)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quipu_model::NodeId;
    use quipu_proto::internal::v1::{
        MetadataRecord, NodeDraining, NodeRegistered, metadata_record::Record,
    };

    use super::Placement;
    use crate::MetadataImage;

    fn image(racks: &[&str]) -> MetadataImage {
        let mut image = MetadataImage::empty(&[NodeId::new(1)]);
        for (node_id, rack) in (1..).zip(racks) {
            let node = Record::Node(NodeRegistered {
                grpc_listeners: [].into(),
                kafka_listeners: [].into(),
                replaces: 0,
                feature_level: 1,
                node_id,
                address: "localhost:9093".to_owned(),
                directory_id: vec![1; 16].into(),
                rack: (*rack).to_owned(),
                kafka_address: String::new(),
            });
            image.apply(MetadataRecord { record: Some(node) }).unwrap();
        }
        image
    }

    fn placed(image: &MetadataImage, partitions: usize, factor: usize) -> Vec<Vec<u64>> {
        let mut placement = Placement::new(image, &[]);
        let numbers = |nodes: Vec<NodeId>| nodes.iter().map(|node| node.get()).collect();
        (0..partitions)
            .map(|_| numbers(placement.place(factor)))
            .collect()
    }

    #[test]
    fn leaders_and_replicas_are_spread_evenly() {
        let placed = placed(&image(&["", "", "", ""]), 40, 3);
        let (mut leads, mut replicas) = (BTreeMap::new(), BTreeMap::new());
        for nodes in placed {
            assert_eq!(nodes.len(), 3);
            *leads.entry(nodes[0]).or_insert(0) += 1;
            for node in nodes {
                *replicas.entry(node).or_insert(0) += 1;
            }
        }
        assert_eq!(leads.into_values().collect::<Vec<_>>(), [10; 4]);
        assert_eq!(replicas.into_values().collect::<Vec<_>>(), [30; 4]);
    }

    #[test]
    fn replicas_use_different_racks_if_possible() {
        let racks = ["a", "a", "b", "b", "c"];
        for nodes in placed(&image(&racks), 20, 3) {
            let mut on: Vec<_> = nodes.iter().map(|node| racks[*node as usize - 1]).collect();
            on.sort_unstable();
            on.dedup();
            assert_eq!(on.len(), 3, "{nodes:?}");
        }
    }

    #[test]
    fn draining_nodes_get_no_replicas() {
        let mut image = image(&["", "", ""]);
        let draining = Record::NodeDraining(NodeDraining { node_id: 2 });
        image
            .apply(MetadataRecord {
                record: Some(draining),
            })
            .unwrap();
        assert_eq!(placed(&image, 2, 3), [vec![1, 3], vec![3, 1]]);
    }

    #[test]
    fn nodes_that_are_down_get_replicas_last() {
        let (image, down) = (image(&["a", "b", "c", "c", "c"]), [1, 2].map(NodeId::new));
        let mut placement = Placement::new(&image, &down);
        for _ in 0..6 {
            assert!(placement.place(3).iter().all(|node| !down.contains(node)));
            assert!(down.contains(&placement.place(4)[3]));
        }
    }
}
