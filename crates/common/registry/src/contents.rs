//! Reads all that another registry has, for an import.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use quipu_proto::v1::SchemaVersion;
use serde::Deserialize;

use crate::rest::{Entry, RestClient, WITH_DELETED};

const MAX_PARALLEL_REQUESTS: usize = 8;
const MAX_CONTENTS_BYTES: usize = 256 << 20;
const MAX_VERSIONS: usize = 500_000;

/// The schemas of a registry.
#[derive(Debug, Default)]
pub struct Contents {
    /// Each version comes after those that it refers to. Deleted ones are included, because old
    /// records name them.
    pub versions: Vec<SchemaVersion>,
    /// The subjects that have a compatibility level, with the level. The registry's own has the
    /// empty subject.
    pub levels: Vec<(String, String)>,
    /// What an import leaves behind.
    pub warnings: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Config {
    compatibility_level: Option<String>,
}

/// A subject and the number of a version.
type Place = (String, u32);

struct Subject {
    name: String,
    level: Option<String>,
    all: Vec<u32>,
    visible: BTreeSet<u32>,
}

impl RestClient {
    /// Reads all subjects, with three requests for each and one for each version.
    ///
    /// # Errors
    /// Returns an error if a request fails, or if the schemas have more than 256 MiB.
    pub fn contents(&self) -> BoxFuture<'_, Result<Contents>> {
        Box::pin(async move {
            let contents = self.read_contents().await;
            contents.with_context(|| format!("cannot read the registry {self}"))
        })
    }

    async fn read_contents(&self) -> Result<Contents> {
        let mut contents = Contents::default();
        let names = self.subject_names().await?;
        let level = self.level(&["config"]).await?;
        contents.levels.extend(level.map(|it| (String::new(), it)));

        let (mut listed, mut bytes) = (Vec::new(), 0);
        let subjects = stream::iter(names).map(|name| self.subject(name));
        let mut subjects = subjects.buffered(MAX_PARALLEL_REQUESTS);
        while let Some(Subject {
            name,
            level,
            all,
            visible,
        }) = subjects.try_next().await?
        {
            bytes += name.len() * all.len() + level.as_ref().map_or(0, String::len);
            check_size(listed.len() + all.len(), bytes)?;
            listed.extend(
                all.iter()
                    .map(|it| ((name.clone(), *it), !visible.contains(it))),
            );
            contents.levels.extend(level.map(|it| (name, it)));
        }

        let mut versions = BTreeMap::new();
        let read = stream::iter(listed).map(|(place, is_deleted)| self.version(place, is_deleted));
        let mut read = read.buffered(MAX_PARALLEL_REQUESTS);
        while let Some(found) = read.try_next().await? {
            let Some((version, has_rules)) = found else {
                continue;
            };
            let references = version.references.iter();
            let references =
                references.map(|it| size_of_val(it) + it.name.len() + it.subject.len());
            bytes += version.text.len() + references.sum::<usize>();
            check_size(versions.len(), bytes)?;
            let (subject, number) = (version.subject.clone(), version.version);
            if has_rules {
                contents.warnings.push(format!(
                    "version {number} of subject {subject:?} has rules, such as the encryption of fields, which Quipu does not store"
                ));
            }
            versions.insert((subject, number), version);
        }
        contents.versions = referenced_first(versions);
        Ok(contents)
    }

    /// A registry can cut the list without saying so. One that ignores the offset repeats it.
    async fn subject_names(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::<String>::new();
        loop {
            let known = names.len();
            let offset = format!("offset={known}");
            let page: Option<Vec<String>> =
                self.get(&["subjects"], &[WITH_DELETED, &offset]).await?;
            names.extend(page.into_iter().flatten());
            if names.len() == known {
                return Ok(names);
            }
            check_size(names.len(), names.iter().map(String::len).sum())?;
        }
    }

    async fn subject(&self, name: String) -> Result<Subject> {
        let path = ["subjects", &name, "versions"];
        // In the other order, a version that is registered in between would look deleted.
        let all = self.get(&path, &[WITH_DELETED]).await?.unwrap_or_default();
        let visible = self.get(&path, &[]).await?.unwrap_or_default();
        let level = self.level(&["config", &name]).await?;
        Ok(Subject {
            name,
            level,
            all,
            visible,
        })
    }

    async fn level(&self, path: &[&str]) -> Result<Option<String>> {
        let config: Option<Config> = self.get(path, &[]).await?;
        Ok(config.and_then(|it| it.compatibility_level))
    }

    /// Returns a version and whether it has rules, unless it was erased in the meantime.
    async fn version(
        &self,
        (subject, version): Place,
        is_deleted: bool,
    ) -> Result<Option<(SchemaVersion, bool)>> {
        let number = version.to_string();
        let path = ["subjects", &subject, "versions", &number];
        let Some(entry) = self.get::<Entry>(&path, &[WITH_DELETED]).await? else {
            return Ok(None);
        };
        ensure!(
            entry.id.is_some(),
            "version {version} of subject {subject:?} has no id"
        );
        let has_rules = entry.rule_set.is_some();
        let version = SchemaVersion {
            subject,
            version,
            is_deleted,
            ..entry.into()
        };
        Ok(Some((version, has_rules)))
    }
}

fn check_size(versions: usize, bytes: usize) -> Result<()> {
    ensure!(
        versions <= MAX_VERSIONS && bytes <= MAX_CONTENTS_BYTES,
        "it has more than {MAX_VERSIONS} versions or 256 MiB: erase the subjects that are not in use"
    );
    Ok(())
}

fn referenced_first(mut pending: BTreeMap<Place, SchemaVersion>) -> Vec<SchemaVersion> {
    let (mut ordered, mut path) = (Vec::new(), Vec::<SchemaVersion>::new());
    while let Some(version) = path.pop().or_else(|| Some(pending.pop_first()?.1)) {
        let mut references = version.references.iter();
        match references.find_map(|it| pending.remove(&(it.subject.clone(), it.version))) {
            Some(referenced) => path.extend([version, referenced]),
            None => ordered.push(version),
        }
    }
    ordered
}
