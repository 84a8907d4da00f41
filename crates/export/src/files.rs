//! An export to plain Parquet files.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::{StreamExt, stream};
use quipu_client::Offset;

use crate::{
    chain::{Chain, Links, Survey},
    file::{self, FileWriter},
    history::Lane,
    iceberg,
    manifest::{self, Manifest},
    ownership,
    partition::Partition,
    report::{command_with, say_once},
    rows,
    source::Source,
    store::{Object, Store, Write},
    stored::StoredFile,
    task::{Pass, Task},
};

pub(crate) struct Files {
    pub(crate) store: Store,
    /// The manifest that was read last.
    manifest: Option<Object>,
    /// The closed files that have the types of that manifest.
    known: BTreeMap<(Lane, u32), Links>,
}

impl Files {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store,
            manifest: None,
            known: BTreeMap::new(),
        }
    }

    pub(crate) async fn check(&self) -> Result<()> {
        let store = &self.store;
        store.check_conditional_writes().await?;
        ensure!(
            !iceberg::is_table(store).await?,
            "{store} is an Iceberg table: add --format iceberg, or use another --out"
        );
        if store.exists(manifest::PATH).await? {
            return Ok(());
        }
        ownership::check_surroundings(store).await?;
        // Another exporter may have started in the meantime.
        if let Some(name) = ownership::occupant(store).await?
            && !store.exists(manifest::PATH).await?
        {
            bail!(
                "{store} has the file {name:?} of an export or a table, but no {}: restore it, or use another --out",
                manifest::PATH
            );
        }
        Ok(())
    }

    pub(crate) async fn read_manifest(&mut self) -> Result<Option<Manifest>> {
        let (manifest, object) = Manifest::read(&self.store).await?.unzip();
        ensure!(
            object.is_some() || self.manifest.is_none(),
            "{}/{} was removed: restore it, or use another --out",
            self.store,
            manifest::PATH
        );
        if object.as_ref().map(|it| &it.bytes) != self.manifest.as_ref().map(|it| &it.bytes) {
            self.known.clear();
        }
        self.manifest = object;
        Ok(manifest)
    }

    pub(crate) async fn write_manifest(&mut self, manifest: &Manifest) -> Result<Write> {
        self.known.clear();
        let text = serde_json::to_string_pretty(manifest)? + "\n";
        self.store
            .write(manifest::PATH, text.into(), self.manifest.as_ref())
            .await
    }

    fn chains(&self, manifest: &Manifest) -> Vec<Chain> {
        let lanes = manifest.history.lanes();
        let all =
            lanes.flat_map(|lane| manifest.starts(lane).into_keys().map(move |it| (lane, it)));
        all.map(|(lane, partition)| Chain {
            store: self.store.clone(),
            partition,
            lane,
        })
        .collect()
    }

    pub(crate) async fn files(&self, manifest: &Manifest) -> Result<Vec<StoredFile>> {
        let mut files = Vec::new();
        for chain in self.chains(manifest) {
            files.extend(
                chain
                    .list(Offset::ZERO)
                    .await?
                    .into_iter()
                    .rev()
                    .map(|it| chain.file(it)),
            );
        }
        Ok(files)
    }

    pub(crate) async fn ends(&self, manifest: &Manifest) -> Result<BTreeMap<u32, Offset>> {
        let mut ends = BTreeMap::new();
        for chain in self
            .chains(manifest)
            .iter()
            .filter(|it| it.lane == Lane::MAIN)
        {
            if let Some(last) = chain.list(Offset::ZERO).await?.pop() {
                ends.extend(
                    chain
                        .read(last)
                        .await?
                        .map(|it| (chain.partition, it.0.end)),
                );
            }
        }
        Ok(ends)
    }

    /// Checks the files of a chain, and gives them the types of the task.
    async fn survey(&mut self, chain: &Chain, task: &Arc<Task>) -> Result<Survey> {
        let known = self.known.entry((chain.lane, chain.partition)).or_default();
        let mut survey = chain.survey(known, &rows::columns(&task.schema)).await?;
        for start in std::mem::take(&mut survey.narrow) {
            let (file, shared) = (chain.clone(), Arc::clone(task));
            task.jobs
                .run(async move || widen(&file, start, &shared).await)
                .await??;
            survey
                .links
                .extend(chain.read(start).await?.map(|it| (start, it.0)));
        }
        known.clone_from(&survey.links);
        known.retain(|_, it| !it.is_open);
        Ok(survey)
    }

    pub(crate) async fn export(
        &mut self,
        task: &Arc<Task>,
        source: &Source,
        pass: &mut Pass,
    ) -> Result<()> {
        let store = self.store.clone();
        if !ownership::table_versions(&store).await?.is_empty() {
            say_once(format!(
                "warning: {store} also has an Iceberg table, whose upkeep deletes these files and whose rows a pattern counts too: move one of them"
            ));
        }
        // No file gets a wider value before all files have its type, because engines take the types
        // of the first file.
        let mut partitions = Vec::new();
        for chain in self.chains(&task.manifest) {
            let survey = self.survey(&chain, task).await?;
            let Some(&start) = task
                .partitions
                .get(&chain.partition)
                .filter(|_| chain.lane == task.lane)
            else {
                continue;
            };
            match survey.holes().first() {
                Some(hole) if !task.resumes => {
                    let (path, command) = (
                        chain.file(hole.start).path,
                        command_with(&task.args, &["--resume"]),
                    );
                    let error = anyhow!(
                        "{store}/{path} is missing, so the export lacks the offsets {} to {}: restore it, or to export those again that the topic has, {command}",
                        hole.start,
                        hole.end.get() - 1
                    );
                    pass.errors.push(task.failure(chain.partition, error));
                }
                _ => partitions.push(Partition::new(Arc::clone(task), chain, start, &survey)),
            }
        }
        let mut finished = stream::iter(partitions)
            .map(|mut partition| {
                let source = source.clone();
                task.jobs
                    .run(async move || (partition.export(&source).await, partition))
            })
            .buffer_unordered(task.jobs.count);
        while let Some(job) = finished.next().await {
            let (result, partition) = job?;
            let number = partition.chain.partition;
            pass.errors
                .extend(result.err().map(|it| task.failure(number, it)));
            pass.report += partition.report;
            pass.needed.extend(partition.needed);
            pass.ends.insert(number, partition.tail.end);
        }
        // Another exporter can have widened the columns without seeing the last of these files.
        task.check_directory(&store).await
    }
}

/// Replaces a file by one with the columns of the task.
async fn widen(chain: &Chain, start: Offset, task: &Task) -> Result<()> {
    let (store, path) = (&chain.store, chain.file(start).path);
    while let Some(object) = store.read(&path).await? {
        // After this check, the file cannot have the columns of a later manifest.
        task.check_directory(store).await?;
        let widened = FileWriter::widen(
            object.bytes.clone(),
            start,
            rows::columns(&task.schema),
            &task.manifest.notation,
        );
        let bytes = widened.with_context(|| file::invalid(store, &path))?;
        if store.write(&path, bytes, Some(&object)).await? == Write::Done {
            break;
        }
    }
    Ok(())
}
