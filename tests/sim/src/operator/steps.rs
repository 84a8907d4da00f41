//! Chooses the next step.

use tokio::time::sleep;

use super::{Operator, fleet::Outage, site::Place};
use crate::{invariants::Check, mutants::Mutant, rng::Rng, trace::note};

const FAVOURED_WEIGHT: usize = 25;
const MAX_MACHINES: usize = 6;

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Join,
    Interrupt,
    LoseZone,
    CutAllPower,
    Wipe,
    Unmount,
    Copy,
    RestoreCopy,
    Claim,
    MistypeId,
    SwapVolumes,
    CopyBesideLaggard,
    WipeFounders,
    Scrap,
    Disaster,
    Drain,
    CancelDrain,
    Decommission,
    Maintain,
    Reassign,
    Release,
    ChangeMetadata,
    CheckPromise,
    MakeWhole,
    SlowDown,
    Isolate,
    ClosePort,
    Stall,
}

/// The steps with their weights.
const STEPS: [(Step, usize); 28] = [
    (Step::Join, 3),
    (Step::Interrupt, 5),
    (Step::LoseZone, 2),
    (Step::CutAllPower, 3),
    (Step::Wipe, 4),
    (Step::Unmount, 2),
    (Step::Copy, 1),
    (Step::RestoreCopy, 2),
    (Step::Claim, 1),
    (Step::MistypeId, 1),
    (Step::SwapVolumes, 1),
    (Step::CopyBesideLaggard, 1),
    (Step::WipeFounders, 2),
    (Step::Scrap, 1),
    (Step::Disaster, 2),
    (Step::Drain, 2),
    (Step::CancelDrain, 2),
    (Step::Decommission, 2),
    (Step::Maintain, 2),
    (Step::Reassign, 3),
    (Step::Release, 1),
    (Step::ChangeMetadata, 1),
    (Step::CheckPromise, 6),
    (Step::MakeWhole, 2),
    (Step::SlowDown, 3),
    (Step::Isolate, 1),
    (Step::ClosePort, 1),
    (Step::Stall, 1),
];

/// Returns the steps of a run, each as often as it is likely. Every third seed favours a few of
/// them, because some faults need the same rare step several times.
pub(super) fn mix(seed: u64, mutant: Option<Mutant>) -> Vec<Step> {
    let mut rng = Rng::stream(seed, 91_001);
    let weighted = STEPS.into_iter().flat_map(|(step, weight)| {
        let is_favoured = match mutant {
            Some(Mutant::KeepsClients) => matches!(step, Step::Isolate),
            Some(Mutant::KnowsOneDirection) => matches!(step, Step::ClosePort),
            Some(Mutant::TrustsStalls) => matches!(step, Step::Stall),
            // Their checks could detect another mutant before its own invariant does.
            Some(_)
                if matches!(
                    step,
                    Step::SlowDown | Step::Isolate | Step::ClosePort | Step::Stall
                ) =>
            {
                return Vec::new();
            }
            Some(Mutant::ForgetsAddresses) => matches!(step, Step::Wipe | Step::CutAllPower),
            Some(Mutant::SkipsDrainingLostNodes) => {
                matches!(step, Step::Disaster | Step::Join | Step::MakeWhole)
            }
            Some(Mutant::ForgetsOwner) => matches!(step, Step::MistypeId),
            Some(Mutant::AdvisesErasure) => matches!(step, Step::SwapVolumes),
            Some(Mutant::IgnoresSurvivors) => matches!(step, Step::WipeFounders),
            Some(Mutant::TrustsCopiedFiles) => matches!(step, Step::CopyBesideLaggard),
            _ => seed.is_multiple_of(3) && rng.per_mille(250),
        };
        vec![step; if is_favoured { FAVOURED_WEIGHT } else { weight }]
    });
    weighted.collect()
}

impl Operator {
    pub(super) async fn step(&mut self) -> Check {
        let step = *self.rng.pick(&self.steps);
        if self.rng.per_mille(400) {
            self.records.burst.notify_one();
            self.workloads.wake();
            sleep(self.rng.millis(0..300)).await;
        }
        note!(self.site.trace, "operator: step {step:?}");
        self.take(step).await?;
        self.pause().await;
        // The other outages overlap with the next step.
        for place in self.fleet.out.clone().into_keys() {
            if self.rng.per_mille(750) {
                self.fleet.resume(place);
            }
        }
        if self.rng.per_mille(500) {
            self.remount();
        }
        self.pause().await;
        Ok(())
    }

    /// Short pauses put the next step into the middle of the cluster's reaction.
    pub(super) async fn pause(&mut self) {
        let limit = *self.rng.pick(&[50, 500, 3000, 10_000, 40_000]);
        sleep(self.rng.millis(0..limit)).await;
    }

    pub(super) fn any_place(&mut self) -> Place {
        *self.rng.pick(&self.fleet.places())
    }

    pub(super) fn any_outage(&mut self) -> Outage {
        *self.rng.pick(&[
            Outage::Shutdown,
            Outage::Kill,
            Outage::PowerCut,
            Outage::NetworkCut,
        ])
    }

    async fn take(&mut self, step: Step) -> Check {
        let (place, outage) = (self.any_place(), self.any_outage());
        let machine = &self.fleet.machines[&place];
        let (node, zone) = (machine.node().unwrap_or(machine.configured), machine.zone);
        match step {
            Step::Join if self.fleet.machines.len() >= MAX_MACHINES => {}
            Step::Join => drop(self.fleet.add(None)),
            Step::Interrupt => self.fleet.interrupt(&[place], outage).await,
            Step::LoseZone => {
                self.fleet
                    .interrupt(&self.fleet.in_zone(zone), outage)
                    .await
            }
            Step::CutAllPower => {
                self.fleet
                    .interrupt(&self.fleet.places(), Outage::PowerCut)
                    .await
            }
            Step::Wipe => self.wipe_in_turn().await?,
            Step::Unmount => self.unmount().await?,
            Step::Copy => self.copy(place),
            Step::RestoreCopy => self.restore_copy().await?,
            Step::Claim => self.claim().await?,
            Step::MistypeId => self.mistype_id().await?,
            Step::SwapVolumes => self.swap_volumes().await?,
            Step::CopyBesideLaggard => self.copy_beside_laggard().await?,
            Step::WipeFounders => self.wipe_founders().await?,
            Step::Scrap => self.scrap().await?,
            Step::Disaster => self.disaster().await?,
            Step::Drain => drop(self.drain(node).await),
            Step::CancelDrain => {
                let node = self
                    .pick(&self.drained & &self.fleet.nodes())
                    .unwrap_or(node);
                self.cancel_drain(node).await;
            }
            Step::Decommission => self.decommission(node).await,
            Step::Maintain => self.maintain(node, !self.maintained.contains(&node)).await,
            Step::Reassign => {
                let log = *self.rng.pick(&self.records.logs);
                self.reassign(log).await;
            }
            Step::Release => {
                let log = *self.rng.pick(&self.records.logs);
                let released = self.release(log).await;
                note!(self.site.trace, "operator: releases {log:?}: {released:?}");
            }
            Step::ChangeMetadata => {
                for _ in 0..self.rng.within(1..80) {
                    if self.change_metadata().await.is_err() {
                        break;
                    }
                }
            }
            Step::CheckPromise => self.check_promise().await?,
            Step::MakeWhole => self.make_whole().await?,
            Step::SlowDown => self.slow_down().await?,
            Step::Isolate => self.isolate().await?,
            Step::ClosePort => self.close_port().await?,
            Step::Stall => self.stall_leader().await?,
        }
        Ok(())
    }
}
