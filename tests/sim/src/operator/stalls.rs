//! A leader that stalls for ever longer, and then hangs, as a machine without memory does.

use std::time::Duration;

use futures::future::select_all;
use quipu_broker::api::Session;
use quipu_replication::PeerReport;
use tokio::time::{sleep, timeout};

use super::{Operator, REPLICAS, site::Place, until};
use crate::{
    invariants::{Check, violated},
    mutants::Mutant,
    trace::note,
};

const STALLS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(7),
];
/// The time in which the messages that a stall has held back are answered.
const RELIEF: Duration = Duration::from_millis(300);
/// A slow message of a healthy node lets the stalls count in full for up to four seconds.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

impl Operator {
    pub(super) async fn stall_leader(&mut self) -> Check {
        self.make_whole().await?;
        let (site, records, log) = (&self.site, &self.records, self.records.logs[0]);
        let describe = async |it: Session| it.topics().describe_topic(log.0);
        let (topic, _) = until("healthy", async || site.on_any(describe).await).await?;
        if topic.assignments[0].replicas.len() < REPLICAS {
            return Ok(());
        }
        until("healthy", async || records.write(log, 100).await).await?;
        let leader = until("healthy", async || records.leader(log).await).await?;
        note!(site.trace, "SLOW machine {leader} stalls");
        for stall in STALLS {
            site.network.stall(leader);
            sleep(stall).await;
            site.network.resume(leader);
            sleep(RELIEF).await;
            if site.mutant == Some(Mutant::TrustsStalls) {
                self.repeat_round_trip(leader, stall);
            }
        }
        note!(site.trace, "SLOW machine {leader} hangs");
        site.network.stall(leader);
        let others = self.fleet.places().into_iter().filter(|it| *it != leader);
        let writes = others.map(|place| {
            Box::pin(async move {
                while records.write_at(place, log, 100).await.is_err() {
                    sleep(WRITE_INTERVAL).await;
                }
            })
        });
        if timeout(REPLACEMENT_TIMEOUT, select_all(writes))
            .await
            .is_err()
        {
            return violated(
                "replaced",
                format!("no machine has taken {log:?} from {leader}"),
            );
        }
        note!(site.trace, "SLOW machine {leader} is replaced");
        site.network.resume(leader);
        Ok(())
    }

    fn repeat_round_trip(&self, to: Place, round_trip: Duration) {
        let network = &self.site.network;
        let Some(node) = network.host(to).map(|it| it.identity().node) else {
            return;
        };
        let others = self.fleet.places().into_iter().filter(|it| *it != to);
        for host in others.filter_map(|it| network.host(it)) {
            (0..10).for_each(|_| {
                host.timing()
                    .record_ping(node, round_trip, PeerReport::default())
            });
        }
    }
}
