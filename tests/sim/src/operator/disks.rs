//! The steps that take a disk away from the cluster. Each waits until all machines are ready.

use quipu_model::{Offset, PartitionId};
use tokio::time::sleep;

use super::{
    Operator,
    machine::Volume,
    records::{Log, SINGLE},
    site::Place,
};
use crate::{
    invariants::{Check, violated},
    trace::note,
};

const SINGLE_LOG: Log = (SINGLE, PartitionId::new(0));

impl Operator {
    /// Replaces the disks of some machines, as the upgrade of a node pool does.
    pub(super) async fn wipe_in_turn(&mut self) -> Check {
        for _ in 0..self.rng.within(1..4) {
            self.wait_until_ready().await?;
            let place = self.any_place();
            self.wipe(place);
        }
        Ok(())
    }

    pub(super) fn wipe(&mut self, place: Place) {
        note!(self.site.trace, "operator: wipes machine {place}");
        self.write_off(place);
        self.fleet
            .swap_volume(place, Volume::empty(&self.site, None));
    }

    pub(super) async fn unmount(&mut self) -> Check {
        self.wait_until_ready().await?;
        let place = self.any_place();
        note!(self.site.trace, "operator: machine {place} lacks its mount");
        self.copies.remove(&place);
        let volume = self
            .fleet
            .swap_volume(place, Volume::empty(&self.site, None));
        self.unmounted = Some((place, volume));
        Ok(())
    }

    /// The mount hides whatever the machine has stored without it.
    pub(super) fn remount(&mut self) {
        if let Some((place, volume)) = self.unmounted.take() {
            note!(
                self.site.trace,
                "operator: machine {place} has its mount again"
            );
            self.write_off(place);
            self.fleet.swap_volume(place, volume);
        }
    }

    pub(super) fn copy(&mut self, place: Place) {
        let machine = &self.fleet.machines[&place];
        if machine.not_ready_reason().is_none() {
            note!(
                self.site.trace,
                "operator: copies the disk of machine {place}"
            );
            let copy = match self.rng.per_mille(300) {
                true => machine.copy_files(),
                false => machine.copy_volume(),
            };
            self.copies.insert(place, copy);
        }
    }

    pub(super) async fn restore_copy(&mut self) -> Check {
        self.wait_until_ready().await?;
        if self.copies.is_empty() {
            let place = self.any_place();
            self.copy(place);
            self.check_writes("healthy", &self.records.logs).await?;
            self.pause().await;
            self.wait_until_ready().await?;
        }
        let Some((place, copy)) = self.copies.pop_first() else {
            return Ok(());
        };
        note!(
            self.site.trace,
            "operator: machine {place} starts on its copy"
        );
        self.write_off(place);
        // It looks like a disk after a power cut, and no other replica knows the later offsets.
        if self.holds_single(place) {
            self.records.allow_reuse(SINGLE_LOG);
        }
        self.fleet.swap_volume(place, copy);
        self.restored = Some(place);
        // Only the leaders know what the copy lacks, so their failure would be a second one.
        self.wait_until_ready().await?;
        self.check_promise().await
    }

    /// Runs a second machine with the id of a running node for a while.
    pub(super) async fn claim(&mut self) -> Check {
        self.wait_until_ready().await?;
        let place = self.any_place();
        let machine = &self.fleet.machines[&place];
        let (configured, node) = (machine.configured, machine.node());
        note!(
            self.site.trace,
            "operator: the next machine claims the id {configured}"
        );
        let second = self.fleet.add(Some(configured)).place;
        sleep(self.rng.millis(0..30_000)).await;
        if let Some(node) = node.filter(|it| !self.drained.contains(it)) {
            let members = self.members().await;
            if !members
                .iter()
                .any(|it| it.address.id == node && !it.draining)
            {
                return violated(
                    "unharmed",
                    format!("node {node} runs, but the nodes are {members:?}"),
                );
            }
        }
        self.destroy(second);
        Ok(())
    }

    /// Loses a machine without a successor.
    pub(super) async fn scrap(&mut self) -> Check {
        self.wait_until_ready().await?;
        let place = self.any_place();
        self.destroy(place);
        Ok(())
    }

    pub(super) fn destroy(&mut self, place: Place) {
        self.write_off(place);
        self.fleet.scrap(place);
        self.is_whole = false;
    }

    /// Takes the node on a machine out of service after its removal.
    pub(super) fn retire(&mut self, place: Place) {
        self.copies.remove(&place);
        // A successor can leave before it has taken over from the node that it replaces.
        self.is_whole &= self.fleet.gone().is_empty();
        if self.unmounted.as_ref().is_some_and(|it| it.0 == place) {
            self.remount();
        } else {
            self.fleet.scrap(place);
        }
    }

    /// Accounts for the end of a volume. Nothing protects a partition that has no other replica.
    pub(super) fn write_off(&mut self, place: Place) {
        self.copies.remove(&place);
        if self.holds_single(place) {
            self.records.give_up(SINGLE_LOG, Offset::ZERO);
            self.expect_losses();
        }
    }

    fn holds_single(&self, place: Place) -> bool {
        let Some(node) = self.fleet.machines[&place]
            .node()
            .filter(|_| self.records.logs.contains(&SINGLE_LOG))
        else {
            return false;
        };
        let views = self.assignments(SINGLE_LOG);
        views.is_empty() || views.iter().any(|it| it.1.holds(node))
    }
}
