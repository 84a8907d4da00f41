//! Lets a mirror follow another registry, also if that erases versions and reuses their numbers.
//!
//! Each copied version stores its origin. A mirror replaces and deletes only the versions of its
//! own origin, and erases none.

use std::collections::{BTreeMap, BTreeSet};

use quipu_proto::{
    internal::v1::StoredSchema,
    peer::v1::{AddSchema, schema_command::Kind as Command},
    v1::{RegisterSchemaRequest, SchemaVersion},
};

use crate::{entries::is_from, error::Result, registry::Registry, schemas::Schemas};

/// A coordinator below this level would drop the origin of a version.
const ORIGIN_LEVEL: u32 = 13;

/// One pass over the versions of another registry.
#[derive(Clone, Copy, Debug)]
pub struct Follower<'a> {
    schemas: &'a Schemas,
    origin: &'a str,
}

impl Schemas {
    /// Begins a pass over the registry with the URL `origin`.
    pub async fn follower<'a>(&'a self, origin: &'a str) -> Result<Follower<'a>> {
        self.refresh().await?;
        let stores_origins = self.node.metadata.image().supports(ORIGIN_LEVEL);
        Ok(Follower {
            schemas: self,
            origin: if stores_origins { origin } else { "" },
        })
    }
}

impl Follower<'_> {
    /// Returns whether this registry has a version as the other one has it.
    pub fn has(self, theirs: &SchemaVersion) -> bool {
        let registry = self.schemas.copy.read();
        let own = registry.numbered(&theirs.subject, theirs.version);
        own.and_then(|it| registry.describe(it, true).ok())
            .is_some_and(|own| {
                (own.id, own.is_deleted, &own.text, &own.references)
                    == (
                        theirs.id,
                        theirs.is_deleted,
                        &theirs.text,
                        &theirs.references,
                    )
            })
    }

    /// Returns whether the number of a version is free, has its id, or belongs to this origin.
    pub fn has_room_for(self, theirs: &SchemaVersion) -> bool {
        let registry = self.schemas.copy.read();
        let own = registry.numbered(&theirs.subject, theirs.version);
        own.is_none_or(|it| it.id == theirs.id || is_from(it, self.origin))
    }

    /// Stores a version of the other registry.
    pub async fn copy(self, theirs: SchemaVersion) -> Result<()> {
        // Each registration needs a quorum.
        if self.has(&theirs) && !self.lacks_origin(&theirs) {
            return Ok(());
        }
        let request = RegisterSchemaRequest {
            schema: Some(theirs),
            normalize: false,
            is_import: true,
        };
        self.schemas.register_from(request, self.origin).await?;
        Ok(())
    }

    fn lacks_origin(self, theirs: &SchemaVersion) -> bool {
        let registry = self.schemas.copy.read();
        let own = registry.numbered(&theirs.subject, theirs.version);
        !self.origin.is_empty() && own.is_some_and(|it| it.origin.is_empty())
    }

    /// Deletes the copied versions that the other registry has erased, so that none of them counts
    /// as the latest. Their ids still resolve.
    pub async fn delete_erased(self, theirs: &[SchemaVersion]) -> Result<()> {
        let deletions = self.schemas.copy.read().deletions(self.origin, theirs)?;
        for deletion in deletions {
            self.schemas.execute(deletion).await?;
        }
        Ok(())
    }
}

impl Registry {
    /// Spares the subjects that the other registry does not list, because it may only hide them.
    pub(crate) fn deletions(&self, origin: &str, theirs: &[SchemaVersion]) -> Result<Vec<Command>> {
        let (mut listed, mut deletions) = (BTreeMap::<_, BTreeSet<_>>::new(), Vec::new());
        for version in theirs {
            let numbers = listed.entry(version.subject.as_str()).or_default();
            numbers.insert(version.version);
        }
        for (subject, numbers) in listed {
            let own = self.versions(subject, false);
            for erased in own.filter(|it| is_from(it, origin) && !numbers.contains(&it.version)) {
                deletions.push(Command::Add(AddSchema {
                    subject: subject.to_owned(),
                    schema: Some(StoredSchema::clone(self.schema(erased.id)?)),
                    version: erased.version,
                    is_deleted: true,
                    ..AddSchema::default()
                }));
            }
        }
        Ok(deletions)
    }
}
