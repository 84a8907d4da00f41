//! An export to plain Parquet files.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use quipu_client::Offset;

use crate::{
    file, iceberg,
    manifest::{self, Manifest},
    partition::{Partition, Tail},
    source::{Source, Topic},
    store::{Object, Store, Write},
    task::{Pass, Task},
};

pub(crate) struct Files {
    pub(crate) store: Store,
    /// The manifest that was read last.
    manifest: Option<Object>,
    /// The end of each chain when this exporter last saw it.
    tails: BTreeMap<u32, Tail>,
}

impl Files {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            manifest: None,
            tails: BTreeMap::new(),
        }
    }

    pub(crate) async fn check(&self) -> Result<()> {
        let store = &self.store;
        store.check_conditional_writes().await?;
        ensure!(
            !iceberg::is_table(store).await?,
            "{store} is an Iceberg table: add --format iceberg, or use another --out"
        );
        Ok(())
    }

    /// Fails if there are files without a manifest, because they could belong to another topic.
    pub(crate) async fn read_manifest(&mut self, topic: &Topic) -> Result<Option<Manifest>> {
        let store = &self.store;
        self.manifest = store.read(manifest::PATH).await?;
        for partition in 0..topic.partitions {
            if self.manifest.is_none()
                && file::last(store, partition, Offset::new(0))
                    .await?
                    .is_some()
            {
                // Another exporter may have started in the meantime.
                let found = store.read(manifest::PATH).await?.with_context(|| {
                    format!(
                        "{store} has Parquet files, but no {}: restore it, or use another --out",
                        manifest::PATH
                    )
                })?;
                self.manifest = Some(found);
            }
        }
        let name = format!("{store}/{}", manifest::PATH);
        let parse = |it: &Object| Manifest::parse(&it.bytes, &name, "--out");
        self.manifest.as_ref().map(parse).transpose()
    }

    pub(crate) async fn write_manifest(&self, manifest: &Manifest) -> Result<Write> {
        let (text, replaced) = (
            serde_json::to_string_pretty(manifest)? + "\n",
            self.manifest.as_ref(),
        );
        self.store
            .write(manifest::PATH, text.into(), replaced)
            .await
    }

    pub(crate) async fn export(
        &mut self,
        task: &Arc<Task>,
        source: &Source,
        pass: &mut Pass,
    ) -> Result<()> {
        let partitions = task.partitions.iter().map(|(&number, start)| {
            let tail = self
                .tails
                .get(&number)
                .copied()
                .unwrap_or(Tail::at(start.offset));
            Partition::new(Arc::clone(task), self.store.clone(), number, tail)
        });
        let mut finished = stream::iter(partitions.collect::<Vec<_>>())
            .map(|mut partition| {
                let source = source.clone();
                task.jobs
                    .run(async move || (partition.export(&source).await, partition))
            })
            .buffer_unordered(task.jobs.count);
        while let Some(job) = finished.next().await {
            let (result, partition) = job?;
            pass.errors
                .extend(result.err().map(|it| task.failure(partition.number, it)));
            pass.report += partition.report;
            pass.needed.extend(partition.needed);
            pass.ends.insert(partition.number, partition.tail.end);
            self.tails.insert(partition.number, partition.tail);
        }
        Ok(())
    }
}
