//! The machines of the cluster, and their outages.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quipu_broker::{Membership, NodeAddress};
use quipu_model::NodeId;

use super::{
    machine::{Machine, Volume},
    site::{Place, Site},
};
use crate::{brokers::node::address_of, cluster::CrashKind, trace::note};

pub(super) const ZONES: [&str; 3] = ["a", "b", "c"];
const INITIAL_VOTERS: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    Shutdown,
    Kill,
    PowerCut,
    NetworkCut,
}

pub(super) struct Fleet {
    site: Arc<Site>,
    has_zones: bool,
    pub(super) machines: BTreeMap<Place, Arc<Machine>>,
    /// The machines that have an outage.
    pub(super) out: BTreeMap<Place, Outage>,
    /// The nodes whose volumes have left their machines.
    former_nodes: BTreeSet<NodeId>,
    used_places: u64,
}

impl Fleet {
    pub(super) fn new(site: Arc<Site>, has_zones: bool) -> Self {
        Self {
            site,
            has_zones,
            machines: BTreeMap::new(),
            out: BTreeMap::new(),
            former_nodes: BTreeSet::new(),
            used_places: 0,
        }
    }

    /// Starts a new cluster of one machine, or of at least three.
    pub(super) fn found(&mut self, size: usize) {
        let voters = (1..=INITIAL_VOTERS).map(NodeId::new).map(|id| NodeAddress {
            id,
            address: address_of(id),
        });
        for number in 0..size as u64 {
            let machine = self.add(None);
            if size == 1 {
                machine.set_membership(Membership::SingleNode);
            } else if number < INITIAL_VOTERS {
                machine.set_membership(Membership::Voters(voters.clone().collect()));
            }
        }
    }

    /// Starts a machine at a new address, with an unused id unless it claims another.
    pub(super) fn add(&mut self, claimed: Option<NodeId>) -> Arc<Machine> {
        self.used_places += 1;
        let place = Place::new(self.used_places);
        let emptiest = ZONES
            .into_iter()
            .min_by_key(|zone| self.in_zone(zone).len());
        let zone = emptiest.filter(|_| self.has_zones).unwrap_or_default();
        note!(
            self.site.trace,
            "operator: adds machine {place} in zone {zone:?}"
        );
        let machine = Machine::new(
            &self.site,
            place,
            zone,
            claimed.unwrap_or(place),
            self.seeds(place),
        );
        self.machines.insert(place, Arc::clone(&machine));
        self.resume(place);
        machine
    }

    pub(super) fn seeds(&self, own: Place) -> Membership {
        Membership::Join(
            self.places()
                .into_iter()
                .filter(|it| *it != own)
                .map(address_of)
                .collect(),
        )
    }

    pub(super) fn places(&self) -> Vec<Place> {
        self.machines.keys().copied().collect()
    }

    pub(super) fn in_zone(&self, zone: &str) -> Vec<Place> {
        self.machines
            .values()
            .filter(|it| it.zone == zone)
            .map(|it| it.place)
            .collect()
    }

    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        self.machines.values().filter_map(|it| it.node()).collect()
    }

    pub(super) fn place_of(&self, node: NodeId) -> Option<Place> {
        Some(
            self.machines
                .values()
                .find(|it| it.node() == Some(node))?
                .place,
        )
    }

    /// Returns the nodes that no machine runs any more.
    pub(super) fn gone(&self) -> BTreeSet<NodeId> {
        &self.former_nodes - &self.nodes()
    }

    /// Returns the reasons of all machines that are not ready.
    pub(super) fn unready(&self) -> Vec<String> {
        self.machines
            .values()
            .filter_map(|it| Some(format!("machine {}: {}", it.place, it.not_ready_reason()?)))
            .collect()
    }

    /// Restarts a machine on another volume. Returns the previous one.
    pub(super) fn swap_volume(&mut self, place: Place, volume: Volume) -> Volume {
        let machine = &self.machines[&place];
        // An empty directory knows no addresses, so those in the settings must be current.
        let is_current = matches!(machine.membership(), Membership::Voters(voters) if voters.iter().all(|it| self.machines.contains_key(&it.id)));
        if !is_current {
            machine.set_membership(self.seeds(place));
        }
        let old = machine.swap_volume(volume);
        self.former_nodes.extend(old.node);
        self.resume(place);
        old
    }

    /// Restarts a machine with the current addresses of the others.
    pub(super) fn update_seeds(&mut self, place: Place) {
        let machine = &self.machines[&place];
        let is_gone = |seed: &String| !self.machines.keys().any(|it| address_of(*it) == *seed);
        if matches!(machine.membership(), Membership::Join(seeds) if seeds.iter().all(is_gone))
            && self.machines.len() > 1
        {
            machine.set_membership(self.seeds(place));
            machine.crash(CrashKind::Kill);
            self.resume(place);
        }
    }

    /// Switches a machine off for good.
    pub(super) fn scrap(&mut self, place: Place) {
        let Some(machine) = self.machines.remove(&place) else {
            return;
        };
        note!(self.site.trace, "operator: scraps machine {place}");
        machine.crash(CrashKind::PowerLoss);
        self.former_nodes.extend(machine.node());
        self.out.remove(&place);
        self.rewire();
    }

    pub(super) async fn interrupt(&mut self, places: &[Place], outage: Outage) {
        for place in places {
            note!(self.site.trace, "operator: {outage:?} of machine {place}");
            let machine = &self.machines[place];
            match outage {
                Outage::Shutdown => machine.shut_down().await,
                Outage::Kill => machine.crash(CrashKind::Kill),
                Outage::PowerCut => machine.crash(CrashKind::PowerLoss),
                Outage::NetworkCut => {}
            }
            self.out.insert(*place, outage);
        }
        self.rewire();
        // The links must see a cut before it ends, because it loses their messages.
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }

    pub(super) fn resume(&mut self, place: Place) {
        if self.out.remove(&place).is_some() {
            note!(self.site.trace, "operator: machine {place} returns");
        }
        self.rewire();
        self.machines[&place].start();
    }

    pub(super) fn resume_all(&mut self) {
        for place in self.places() {
            self.resume(place);
        }
    }

    /// A machine without power or network does not even refuse connections.
    fn rewire(&self) {
        let (network, all) = (&self.site.network, (1..=self.used_places).map(Place::new));
        let is_silent = |it: &Place| {
            !self.machines.contains_key(it)
                || matches!(
                    self.out.get(it),
                    Some(Outage::PowerCut | Outage::NetworkCut)
                )
        };
        network.heal();
        for silent in all.clone().filter(is_silent) {
            for other in all.clone() {
                network.block(silent, other);
                network.block(other, silent);
            }
        }
    }
}
