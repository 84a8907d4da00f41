use quipu_proto::{
    internal::v1::{NodeRegistered, metadata_record::Record},
    peer::v1::{CreateTopic, change_request::Change},
    v1::SetReplicationFactorRequest,
};

use super::{GIB, World};
use crate::{FEATURE_LEVEL, MetadataImage, Shortage};

/// Creates a topic on a single node with this feature level.
fn single_node(feature_level: u32, replication_factor: u32) -> World {
    let mut world = World::new(&["a"], vec![GIB]);
    world.image = MetadataImage::empty(&[]);
    world.apply(Record::Node(NodeRegistered {
        node_id: 1,
        directory_id: vec![1; 16].into(),
        feature_level,
        ..NodeRegistered::default()
    }));
    let topic = CreateTopic {
        name: "orders".to_owned(),
        replication_factor,
        ..CreateTopic::default()
    };
    world.change(Change::CreateTopic(topic)).unwrap();
    world
}

fn shortage(world: &World) -> Option<Shortage> {
    let (topic, key, _) = world.image.partitions().next().unwrap();
    world.image.shortage(topic, key)
}

fn choose(world: &mut World, topic: Option<&str>, replication_factor: u32) {
    let request = SetReplicationFactorRequest {
        topic: topic.map(str::to_owned),
        replication_factor,
    };
    world.change(Change::SetReplicationFactor(request)).unwrap();
}

#[test]
fn a_topic_without_a_chosen_number_grows_with_the_cluster() {
    let mut world = single_node(FEATURE_LEVEL, 0);
    choose(&mut world, None, 1);
    world.join(2, "b");
    world.settle();
    assert_eq!((world.replicas()[0].len(), shortage(&world)), (1, None));
    world.join(3, "c");
    assert_eq!(shortage(&world), Some(Shortage::Growing));
    world.settle();
    assert_eq!((world.replicas()[0].len(), shortage(&world)), (3, None));
}

#[test]
fn a_chosen_number_stays() {
    let mut chosen_later = single_node(FEATURE_LEVEL, 0);
    choose(&mut chosen_later, Some("orders"), 1);
    for mut world in [single_node(FEATURE_LEVEL, 1), chosen_later] {
        world.join(2, "b");
        world.join(3, "c");
        world.settle();
        assert_eq!((world.replicas()[0].len(), shortage(&world)), (1, None));
    }
}

#[test]
fn an_older_topic_needs_a_confirmation_once_that_can_be_stored() {
    for topic in [Some("orders"), None] {
        let mut world = single_node(12, 0);
        world.join(2, "b");
        world.join(3, "c");
        choose(&mut world, topic, 1);
        assert_eq!(
            (shortage(&world), world.image.used_feature_level),
            (None, 0)
        );
        world.join(1, "a");
        world.settle();
        assert_eq!(shortage(&world), Some(Shortage::Unconfirmed));
        choose(&mut world, topic, 1);
        assert_eq!((world.replicas()[0].len(), shortage(&world)), (1, None));
    }
}
