//! Slowness and isolation of whole brokers, which must move leaders and clients by themselves.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep, timeout};

use super::{Operator, fleet::Outage, records::SINGLE, site::Place, until};
use crate::{
    invariants::{Check, violated},
    mutants::Mutant,
    trace::note,
    workers::DiskLatency,
};

const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// After this time, a node has forgotten the delays that it has measured.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// The time after which a node whose disk hangs counts as cut off.
const STUCK_TIME: Duration = Duration::from_secs(30);
/// The time for which a node that is cut off may keep a connection.
const DISMISSAL_TIMEOUT: Duration = Duration::from_secs(15);

impl Operator {
    /// Slows all links or all disks of a healthy cluster, or lets one disk hang.
    pub(super) async fn slow_down(&mut self) -> Check {
        self.make_whole().await?;
        let (site, machines) = (Arc::clone(&self.site), self.fleet.machines.values());
        let disks: Vec<Arc<DiskLatency>> = machines.filter_map(|it| it.disk_latency()).collect();
        let mut hanging = None;
        match self.rng.within(0..3) {
            0 => {
                let latency = self.rng.millis(100..300);
                note!(site.trace, "SLOW each message takes {latency:?}");
                site.network.set_latency(latency);
            }
            1 => {
                let sync = self.rng.millis(300..1000);
                note!(site.trace, "SLOW each sync takes {sync:?}");
                disks.iter().for_each(|it| it.throttle(sync));
            }
            _ => {
                let place = self.any_place();
                note!(site.trace, "SLOW the disk of machine {place} hangs");
                if let Some(disk) = self.fleet.machines[&place].disk_latency() {
                    disk.hang();
                    hanging = Some(place);
                }
            }
        }
        let pause = self.rng.millis(5000..40_000);
        self.check_progress().await?;
        sleep(pause).await;
        self.check_progress().await?;
        if let Some(place) = hanging {
            sleep(STUCK_TIME.saturating_sub(pause)).await;
            self.check_dismissal(place).await?;
        }
        note!(site.trace, "SLOW ends");
        site.network.set_latency(Duration::ZERO);
        disks.iter().for_each(|it| it.slow_down(Duration::ZERO));
        sleep(SETTLING_TIME).await;
        Ok(())
    }

    /// Lets no machine connect to the leader of a busy partition, whose heartbeats still arrive.
    pub(super) async fn close_port(&mut self) -> Check {
        self.make_whole().await?;
        let (site, records, log) = (&self.site, &self.records, self.records.logs[0]);
        let place = until("healthy", async || records.leader(log).await).await?;
        until("healthy", async || records.write(log, 100).await).await?;
        note!(site.trace, "operator: closes the port of machine {place}");
        site.network.close_port(Some(place));
        let end = Instant::now() + DISMISSAL_TIMEOUT;
        while Instant::now() < end {
            // A failed write promises nothing.
            let _ = records.write_at(place, log, 100).await;
            sleep(WRITE_INTERVAL).await;
        }
        if records.write_at(place, log, 100).await.is_ok() {
            return violated("dismissed", format!("machine {place} still leads {log:?}"));
        }
        self.check_dismissal(place).await?;
        self.check_progress().await?;
        site.network.close_port(None);
        sleep(SETTLING_TIME).await;
        Ok(())
    }

    /// Cuts a machine off from the others.
    pub(super) async fn isolate(&mut self) -> Check {
        self.make_whole().await?;
        let place = self.any_place();
        self.fleet.interrupt(&[place], Outage::NetworkCut).await;
        self.check_dismissal(place).await?;
        self.check_progress().await
    }

    /// Some clients ask no other node for as long as their connection is open.
    async fn check_dismissal(&self, place: Place) -> Check {
        let Some(broker) = self.site.broker(place) else {
            return Ok(());
        };
        let api = broker.parts.api();
        let connection = async {
            match self.site.mutant {
                Some(Mutant::KeepsClients) => pending::<String>().await,
                _ => api.dismissal().await,
            }
        };
        if timeout(DISMISSAL_TIMEOUT, connection).await.is_err() {
            return violated("dismissed", format!("machine {place} keeps its client"));
        }
        if broker.parts.not_ready_reason().is_none() {
            return violated("dismissed", format!("machine {place} is still ready"));
        }
        Ok(())
    }

    async fn check_progress(&self) -> Check {
        let mut logs = self.records.logs.clone();
        logs.retain(|it| it.0 != SINGLE);
        self.check_writes("progress", &logs).await
    }
}
