use quipu_model::NodeId;
use quipu_proto::{
    peer::v1::{DeclareLost, DrainNode, RemoveNode, change_request::Change},
    v1::{CancelDrainRequest, SetMaintenanceRequest},
};

use super::{GIB, World, nodes, plan_upkeep};
use crate::{
    NodeState::{self, Active, Draining, Joining, Lost, Maintenance, Removed, Replaced},
    Reason,
};

fn state(world: &World, node: u64) -> NodeState {
    world.image.node_state(NodeId::new(node)).unwrap()
}

fn maintain(maintenance: bool) -> Change {
    Change::SetMaintenance(SetMaintenanceRequest {
        node_id: 2,
        maintenance,
    })
}

fn drain(node_id: u64) -> Change {
    Change::DrainNode(DrainNode { node_id })
}

fn cancel() -> Change {
    Change::CancelDrain(CancelDrainRequest { node_id: 2 })
}

fn lose(nodes: &[u64]) -> Change {
    Change::DeclareLost(DeclareLost {
        nodes: nodes.to_vec(),
    })
}

/// Returns a cluster whose node 2 is in a state.
fn world_with(wanted: NodeState) -> World {
    let mut world = World::new(&[""; 4], vec![GIB]);
    match wanted {
        Active => Ok(()),
        Joining => world.change(drain(2)).and_then(|()| world.change(cancel())),
        Maintenance => world.change(maintain(true)),
        Draining => world.change(drain(2)),
        Replaced => world.register(1002, 2),
        Lost | Removed => world.change(lose(&[2])),
    }
    .unwrap();
    if wanted == Removed {
        world.settle();
    }
    assert_eq!(state(&world, 2), wanted);
    world
}

#[test]
fn each_command_has_a_result_in_each_state() {
    let remove = Change::RemoveNode(RemoveNode { node_id: 2 });
    let commands = [
        maintain(true),
        maintain(false),
        drain(2),
        cancel(),
        remove,
        lose(&[2]),
    ];
    for (before, expected) in [
        (Joining, "Maintenance Joining Draining Joining - Lost"),
        (Active, "Maintenance Active Draining Active - Lost"),
        (
            Maintenance,
            "Maintenance Active Draining Maintenance - Lost",
        ),
        (Draining, "Draining Draining Draining Joining - Lost"),
        (Replaced, "Replaced Replaced Replaced - - Lost"),
        (Lost, "- - Lost - Lost Lost"),
        (Removed, "- - Removed - Removed Removed"),
    ] {
        let results = commands.clone().map(|command| {
            let mut world = world_with(before);
            world
                .change(command)
                .map_or("-".to_owned(), |()| format!("{:?}", state(&world, 2)))
        });
        assert_eq!(results.join(" "), expected, "{before:?}");
    }
}

#[test]
fn cancelled_drain_keeps_the_replicas() {
    assert_eq!(nodes(&world_with(Joining).replicas()[0]), nodes(&[1, 2, 3]));
}

#[test]
fn replacement_of_a_running_node_is_dismissed_for_good() {
    let mut world = world_with(Replaced);
    world.settle();
    world.register(1002, 2).unwrap();
    world.silence(&[2]);
    world.settle();
    assert_eq!((state(&world, 2), world.used(2)), (Active, GIB));
}

#[test]
fn replaced_node_stays_while_it_votes() {
    let mut world = World::new(&[""; 4], vec![GIB]);
    world.register(1004, 4).unwrap();
    world.silence(&[4]);
    let mut seen = world.observe();
    assert_eq!(plan_upkeep(&world.image, &seen).records.len(), 1);
    seen.voters = nodes(&[1, 2, 4]);
    assert_eq!(plan_upkeep(&world.image, &seen).records, []);
}

#[test]
fn returning_disk_takes_its_place_back() {
    for is_rebuilt in [false, true] {
        let mut world = world_with(Replaced);
        if is_rebuilt {
            world.silence(&[2]);
            world.settle();
            assert_eq!((state(&world, 2), world.used(1002)), (Removed, GIB));
        }
        world.silence(&[1002]);
        world.register(2, 0).unwrap();
        world.settle();
        assert_eq!([state(&world, 2), state(&world, 1002)], [Active, Removed]);
        assert_eq!(world.replicas(), [[1, 2, 3]]);
    }
}

#[test]
fn node_that_was_declared_lost_never_returns() {
    let mut world = world_with(Replaced);
    world.change(lose(&[2])).unwrap();
    world.silence(&[1002]);
    assert_eq!(
        world.register(2, 0).unwrap_err().reason,
        Reason::NodeRemoved
    );
}

#[test]
fn second_empty_disk_replaces_both_predecessors() {
    let mut world = world_with(Replaced);
    world.register(2002, 1002).unwrap();
    world.silence(&[2, 1002]);
    world.settle();
    assert_eq!([state(&world, 2), state(&world, 1002)], [Removed; 2]);
    assert_eq!(world.replicas(), [[1, 2002, 3]]);
}

#[test]
fn partitions_of_draining_nodes_are_recovered() {
    let mut world = World::new(&[""; 5], vec![GIB]);
    world.silence(&[2, 3]);
    for change in [drain(2), drain(3), lose(&[2, 3])] {
        world.change(change).unwrap();
    }
    world.settle();
    assert!(
        world
            .image
            .partitions()
            .all(|it| it.2.forced_voters.is_some())
    );
}

#[test]
fn replacement_of_a_disk_above_the_limit_gets_all_replicas() {
    let mut world = World::new(&[""; 3], vec![GIB; 9]);
    world.disk_bytes = 10 * GIB;
    world.register(1002, 2).unwrap();
    world.silence(&[2]);
    world.settle();
    assert_eq!(world.used(1002), 9 * GIB);
}

#[test]
fn node_that_was_replaced_during_a_pause_returns_beside_its_twin() {
    let mut world = world_with(Replaced);
    world.silence(&[2]);
    world.settle();
    world.silence(&[]);
    world.register(2, 0).unwrap();
    world.settle();
    assert_eq!([state(&world, 2), state(&world, 1002)], [Active; 2]);
}

#[test]
fn replaced_node_is_not_decommissioned_while_its_successor_is_down() {
    for before in [Replaced, Removed] {
        let mut world = world_with(Replaced);
        if before == Removed {
            world.silent = vec![(2, Default::default())];
            world.settle();
        }
        assert_eq!(state(&world, 2), before);
        world.silent = vec![(1002, Default::default())];
        let refusal = world.change(drain(2)).unwrap_err().message;
        assert!(
            refusal.contains("decommission node 1002 first"),
            "{refusal}"
        );
        world.change(drain(1002)).unwrap();
        world.change(drain(2)).unwrap();
    }
}
