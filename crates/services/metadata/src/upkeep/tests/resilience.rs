use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::{PartitionAssignment, TopicCreated, metadata_record::Record},
    peer::v1::{RegisterNode, change_request::Change},
    v1::SetMaintenanceRequest,
};

use super::{GIB, World, nodes};
use crate::{GroupProgress, METADATA_KEY, Progress, Resilience, Survives, assess};

/// Assesses a cluster in which all groups have leaders.
fn check(world: &World, voters: &[u64], behind: &[u64]) -> Resilience {
    let group = GroupProgress {
        is_led: true,
        behind: nodes(behind),
        ..GroupProgress::default()
    };
    let keys = world
        .image
        .partitions()
        .map(|it| it.1)
        .chain([METADATA_KEY]);
    let progress = Progress {
        running: world.observe().reports.into_keys().collect(),
        metadata_voters: nodes(voters),
        groups: keys.map(|key| (key, group.clone())).collect(),
        ..Progress::default()
    };
    assess(&world.image, &progress)
}

fn can_stop(resilience: &Resilience) -> Vec<u64> {
    resilience
        .nodes
        .iter()
        .filter(|it| it.1.must_run.is_none())
        .map(|it| it.0.get())
        .collect()
}

#[test]
fn weakest_group_decides_what_the_cluster_survives() {
    let mut world = World::new(&["a", "b", "c", "a"], vec![GIB]);
    let expect = |found: Resilience, survives, reason: &str| {
        assert_eq!(found.survives, survives, "{found:?}");
        assert!(found.reasons.concat().contains(reason), "{found:?}");
    };
    expect(check(&world, &[1, 2, 3], &[]), Survives::AnyZone, "");
    expect(
        check(&world, &[1, 2, 4], &[]),
        Survives::AnyNode,
        "metadata has no quorum without zone \"a\"",
    );
    expect(
        check(&world, &[1], &[]),
        Survives::NoFailure,
        "has 1 voter(s)",
    );
    expect(
        check(&world, &[1, 2, 3], &[3]),
        Survives::NoFailure,
        "cannot count on node 3",
    );
    expect(
        assess(&world.image, &Progress::default()),
        Survives::NoFailure,
        "has no leader",
    );
    assert_eq!(check(&world, &[1, 2, 3], &[3]).leaderless, 0);
    let without_leaders = assess(&world.image, &Progress::default());
    assert_eq!(
        without_leaders.leaderless,
        1 + world.image.partitions().count()
    );
    world.reassign(0, &[1, 2, 4]);
    expect(
        check(&world, &[1, 2, 3], &[]),
        Survives::AnyNode,
        "quipu cluster release orders",
    );
    world.reassign(0, &[1, 2]);
    expect(
        check(&world, &[1, 2, 3], &[]),
        Survives::NoFailure,
        "orders/0 has 2 replica(s)",
    );
}

#[test]
fn node_cannot_stop_beside_one_that_is_behind_down_or_in_maintenance() {
    let mut world = World::new(&[""; 4], vec![GIB]);
    assert_eq!(can_stop(&check(&world, &[1, 2, 3], &[])), [1, 2, 3, 4]);
    assert_eq!(can_stop(&check(&world, &[1, 2, 3], &[2])), [2, 4]);
    world.silence(&[1]);
    assert_eq!(can_stop(&check(&world, &[1, 2, 3], &[])), [1, 4]);
    world.silence(&[]);
    world
        .change(Change::SetMaintenance(SetMaintenanceRequest {
            node_id: 3,
            maintenance: true,
        }))
        .unwrap();
    assert_eq!(can_stop(&check(&world, &[1, 2, 3], &[])), [3, 4]);
}

#[test]
fn replacement_lacks_the_replicas_of_its_predecessor() {
    let mut world = World::new(&[""; 3], vec![GIB; 2]);
    world.silence(&[2]);
    world.register(1002, 2).unwrap();
    let lacks = |world: &World| {
        check(world, &[1, 1002, 3], &[]).nodes[&NodeId::new(1002)]
            .lacks
            .clone()
    };
    assert!(
        lacks(&world)
            .unwrap()
            .contains("2 replica(s) are not rebuilt")
    );
    world.settle();
    assert_eq!(lacks(&world), None);
}

#[test]
fn third_node_lacks_the_votes_and_the_group_offsets_of_a_single_one() {
    let mut world = World::new(&["", ""], Vec::new());
    world.apply(Record::TopicCreated(TopicCreated {
        name: "__consumer_offsets".to_owned(),
        topic_id: vec![2; 16].into(),
        partitions: vec![PartitionAssignment {
            replicas: vec![1],
            pinned: false,
            replication_factor: 0,
        }],
        ..TopicCreated::default()
    }));
    (world.bytes, world.loads) = (vec![GIB], vec![0]);
    world.join(3, "");
    let lacks = |world: &World, voters: &[u64]| {
        check(world, voters, &[]).nodes[&NodeId::new(3)]
            .lacks
            .clone()
    };
    assert!(lacks(&world, &[1]).unwrap().contains("metadata"));
    assert!(
        lacks(&world, &[1, 2, 3])
            .unwrap()
            .contains("__consumer_offsets/0")
    );
    let awaits = |world: &World, voters: &[u64]| {
        check(world, voters, &[]).nodes[&NodeId::new(1)]
            .awaits
            .clone()
    };
    assert!(awaits(&world, &[1]).is_some());
    assert!(
        check(&world, &[1, 2, 3], &[])
            .nodes
            .values()
            .all(|it| it.awaits.is_some())
    );
    assert!(
        awaits(&world, &[1, 2, 3])
            .unwrap()
            .contains("__consumer_offsets/0")
    );
    world.settle();
    assert_eq!(
        (lacks(&world, &[1, 2, 3]), world.replicas()[0].len()),
        (None, 3)
    );
    assert_eq!(awaits(&world, &[1, 2, 3]), None);
}

#[test]
fn replacement_with_a_wrong_id_is_not_ready() {
    for (node_id, replaces, address, reason) in [
        (1003, 3, "former", "replaces node 2"),
        (1003, 3, "other", "decommission 2"),
        (1004, 0, "former", "replaces node 2"),
        (1004, 0, "other", "decommission 2"),
        (7, 0, "former", "replaces node 2"),
    ] {
        let mut world = World::new(&[""; 3], vec![GIB]);
        world.image.nodes.get_mut(&NodeId::new(2)).unwrap().address = "former".to_owned();
        world.image.removed_nodes.insert(NodeId::new(4));
        world.silent = vec![(2, Default::default())];
        let register = RegisterNode {
            node_id,
            replaces,
            address: address.to_owned(),
            directory_id: vec![2; 16].into(),
            feature_level: crate::FEATURE_LEVEL,
            ..RegisterNode::default()
        };
        world.change(Change::RegisterNode(register)).unwrap();
        for record in super::plan_upkeep(&world.image, &world.observe()).records {
            world.apply(record);
        }
        let lacks = check(&world, &[1, 2, 3], &[]).nodes[&NodeId::new(node_id)]
            .lacks
            .clone()
            .unwrap();
        assert!(lacks.contains(reason), "{lacks}");
    }
}

#[test]
fn node_without_a_report_of_the_controller_is_not_ready() {
    let world = World::new(&[""; 3], vec![GIB]);
    for running in [nodes(&[2]), nodes(&[1, 2, 3])] {
        let progress = Progress {
            running,
            metadata_voters: nodes(&[1, 2, 3]),
            ..Progress::default()
        };
        assert!(
            assess(&world.image, &progress).nodes[&NodeId::new(2)]
                .lacks
                .is_some()
        );
    }
}

#[test]
fn more_replicas_are_advised_only_with_enough_nodes() {
    let mut world = World::new(&[""], vec![GIB]);
    world.reassign(0, &[1]);
    let advice = |world: &World| check(world, &[1], &[]).reasons.concat();
    assert!(advice(&world).contains("add 2 node(s)"));
    assert!(!advice(&world).contains("--replication-factor"));
    world.join(2, "");
    world.join(3, "");
    assert!(advice(&world).contains("--replication-factor 3"));
}
