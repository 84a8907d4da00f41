//! Replaces all machines as the upgrade of a node pool does: `/readyz` alone decides when the next
//! disk is destroyed.

use std::{fs, time::Instant};

use anyhow::{Context, Result};

use crate::{
    cluster::Cluster,
    load::Load,
    outages::configure,
    rounds::{Findings, wait_for_acknowledgements},
};

/// With these values, a copy takes longer than the start of a node.
pub(crate) const VALUE_BYTES: usize = 500;
const SETTINGS: [(&str, &str); 2] = [
    ("quipu.catch.up.rate.bytes", "1048576"),
    ("quipu.disk.limit.percent", "100"),
];

pub(crate) fn run(cluster: &mut Cluster, load: &Load) -> Result<Findings> {
    configure(load, &SETTINGS)?;
    wait_for_acknowledgements(load, Instant::now())?;
    let ids = cluster.ids();
    for &id in ids.iter().chain(&ids) {
        let started = Instant::now();
        cluster.node(id).kill()?;
        fs::remove_dir_all(cluster.node(id).data())?;
        cluster.start_node(id)?;
        cluster
            .wait_ready()
            .with_context(|| format!("after the replacement of machine {id}"))?;
        println!(
            "machine {id} was replaced, and ready after {:.1?}",
            started.elapsed()
        );
    }
    for id in ids {
        cluster.node(id).kill()?;
    }
    let problems = cluster.heal()?;
    cluster
        .wait_ready()
        .context("after all nodes were killed")?;
    wait_for_acknowledgements(load, Instant::now())?;
    Ok(Findings {
        problems,
        ..Findings::default()
    })
}
