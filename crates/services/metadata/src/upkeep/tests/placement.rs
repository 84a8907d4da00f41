use quipu_model::NodeId;
use quipu_proto::{
    internal::v1::metadata_record::Record,
    peer::v1::{DeclareLost, DrainNode, change_request::Change},
    v1::{ReleasePlacementRequest, SetMaintenanceRequest},
};

use super::{DiskReport, GIB, World, nodes, plan_upkeep};
use crate::target_voters;

fn voters(world: &World, sets: &[&[u64]], down: &[u64]) -> Vec<u64> {
    let sets: Vec<_> = sets.iter().map(|it| nodes(it)).collect();
    let target = target_voters(&world.image, &sets, |it| !down.contains(&it.get()));
    target.into_iter().map(NodeId::get).collect()
}

#[test]
fn voters_grow_to_three_and_spread_over_the_racks() {
    let world = World::new(&["a", "b", "c", "a", "b", "c"], vec![GIB]);
    assert_eq!(voters(&world, &[&[4]], &[]), [2, 3, 4]);
    assert_eq!(voters(&world, &[&[1]], &[3, 4, 5, 6]), [1]);
    assert_eq!(voters(&world, &[&[1, 2, 4]], &[3]), [1, 2, 6]);
    assert_eq!(
        voters(&world, &[&[1, 2, 3]], &[3]),
        [1, 2, 3],
        "a restart changes nothing"
    );
    assert_eq!(voters(&world, &[&[1, 2, 3], &[1, 2, 6]], &[]), [1, 2, 6]);
    assert_eq!(voters(&world, &[&[1, 2, 3, 4, 5]], &[]), [1, 2, 3, 4, 5]);
}

#[test]
fn leaving_voter_is_replaced_within_its_rack_if_possible() {
    let mut world = World::new(&["a", "b", "c", "a", "b", "c"], vec![GIB]);
    world
        .change(Change::DrainNode(DrainNode { node_id: 3 }))
        .unwrap();
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[]), [1, 2, 6]);
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[4, 5, 6]), [1, 2, 3]);
    world
        .change(Change::DeclareLost(DeclareLost { nodes: vec![3] }))
        .unwrap();
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[4, 5, 6]), [1, 2]);
}

#[test]
fn node_in_maintenance_takes_a_vote_that_no_other_can_take() {
    let mut world = World::new(&["a", "b", "c", "a"], vec![GIB]);
    let maintenance = SetMaintenanceRequest {
        node_id: 4,
        maintenance: true,
    };
    world.change(Change::SetMaintenance(maintenance)).unwrap();
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[3]), [1, 2, 3]);
    world.register(1003, 3).unwrap();
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[3]), [1, 2, 1003]);
    assert_eq!(voters(&world, &[&[1, 2, 3]], &[3, 1003]), [1, 2, 4]);
}

#[test]
fn replicas_spread_over_the_racks_unless_they_are_pinned() {
    let mut world = World::new(&["a", "a", "b", "c"], vec![GIB]);
    world.reassign(0, &[1, 2, 3]);
    world.settle();
    assert_eq!(world.replicas(), [[1, 2, 3]]);
    let release = ReleasePlacementRequest {
        topic: "orders".to_owned(),
        partition: None,
    };
    world.change(Change::ReleasePlacement(release)).unwrap();
    world.settle();
    assert_eq!(world.replicas(), [[1, 4, 3]]);
}

#[test]
fn balance_moves_no_pinned_leader_or_replica() {
    let mut world = World::new(&[""; 3], vec![GIB; 12]);
    (0..12).for_each(|partition| world.reassign(partition, &[1, 2, 3]));
    world.join(4, "");
    assert_eq!(world.settle(), "");
    assert_eq!(world.replicas(), [[1, 2, 3]; 12]);
}

#[test]
fn full_disk_beside_an_empty_one_gives_its_own_replica_away() {
    let world = World::new(&[""; 5], vec![20 * GIB, 9 * GIB]);
    let mut seen = world.observe();
    let report = seen.reports.get_mut(&NodeId::new(2)).unwrap();
    report.disks.push(DiskReport {
        used_bytes: 9 * GIB,
        size_bytes: 10 * GIB,
    });
    for (key, replica) in &mut report.replicas {
        replica.disk = key.partition.get() as usize;
    }
    let records = plan_upkeep(&world.image, &seen).records;
    let [Record::ReassignmentBegun(moved)] = &records[..] else {
        panic!("{records:?}")
    };
    assert_eq!((moved.partition, &moved.replicas[..]), (1, &[5, 3, 4][..]));
}
