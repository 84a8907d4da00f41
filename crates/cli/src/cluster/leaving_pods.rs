//! `quipu cluster nodes --none-from-pod`: the check before a StatefulSet loses its last pods.

use std::{io::Write, str::FromStr};

use anyhow::{Context, Result, bail, ensure};
use tokio::net::lookup_host;

use crate::{connect::ConnectArgs, terminal::stdout};

/// The host name of a pod of a StatefulSet: `SET-NUMBER.DOMAIN`.
#[derive(Clone, Debug)]
pub(super) struct PodHost {
    set: String,
    number: u64,
    domain: String,
}

impl FromStr for PodHost {
    type Err = anyhow::Error;

    fn from_str(host: &str) -> Result<Self> {
        let parsed = || {
            let (pod, domain) = host.split_once('.')?;
            let (set, number) = pod.rsplit_once('-')?;
            Some(Self {
                set: set.to_owned(),
                number: number.parse().ok()?,
                domain: domain.to_owned(),
            })
        };
        parsed().context("give the host name of a pod, such as logs-4.logs-nodes")
    }
}

impl PodHost {
    /// Returns whether an address is that of this pod, or of a later one of its set.
    fn covers(&self, address: &str) -> bool {
        let host = address.rsplit_once(':').map_or(address, |it| it.0);
        host.parse::<Self>().is_ok_and(|it| {
            (&it.set, &it.domain) == (&self.set, &self.domain) && it.number >= self.number
        })
    }
}

/// Fails if a member runs on the pod or a later one. It ignores the health of the cluster, because
/// the change may be a repair.
pub(super) async fn check(connect: &ConnectArgs, first: &PodHost) -> Result<()> {
    let pod = format!("{}-{}", first.set, first.number);
    let describing =
        async { anyhow::Ok(connect.connect().await?.admin().describe_cluster().await?) };
    let cluster = match describing.await {
        Ok(cluster) => cluster,
        Err(error) => {
            let exists = lookup_host(format!("{pod}.{}:0", first.domain))
                .await
                .is_ok();
            ensure!(
                !exists,
                "the change would remove the pod {pod}, and the cluster does not say whether it is a member ({error:#}): keep the number of replicas until the cluster answers"
            );
            return Ok(writeln!(
                stdout(),
                "the cluster does not answer, but no pod {pod} runs"
            )?);
        }
    };
    let leaving = cluster.nodes.iter().filter(|it| first.covers(&it.address));
    let Some(last) = leaving.max_by_key(|it| it.id) else {
        return Ok(writeln!(
            stdout(),
            "no member runs on {pod} or a later pod"
        )?);
    };
    bail!(
        "the change would remove node {0} at {1}, which is a member: keep the number of replicas, or first run `quipu cluster decommission {0}`",
        last.id,
        last.address
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_pods_of_the_same_set_leave() {
        let first: PodHost = "my-logs-4.nodes.a".parse().unwrap();
        for (address, leaves) in [
            ("my-logs-3.nodes.a:9093", false),
            ("my-logs-4.nodes.a:9093", true),
            ("my-logs-10.nodes.a:9093", true),
            ("my-logs-b-101.nodes.a:9093", false),
            ("my-logs-5.nodes.b:9093", false),
            ("10.0.0.5:9093", false),
        ] {
            assert_eq!(first.covers(address), leaves, "{address}");
        }
    }
}
