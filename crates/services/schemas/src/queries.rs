//! Finds and lists versions.

use std::ops::Bound;

use futures::future::BoxFuture;
use prost::Message as _;
use quipu_metadata::{BrokerError, Reason};
use quipu_proto::{
    internal::v1::StoredVersion,
    v1::{
        GetSchemaRequest, GetSchemaResponse, ListSchemasRequest, ListSchemasResponse,
        SchemaReference, SchemaVersion, get_schema_request::Selector,
    },
};
use quipu_schema::Format;
use uuid::Uuid;

use crate::{
    entries::guids,
    error::{Result, SchemaCode, no_schema},
    registry::{LATEST, MAX_BYTES, Registry},
    schemas::Schemas,
    source::Source,
};

/// Returns whether the client may see a subject.
type Visible<'a> = &'a (dyn Fn(&str) -> bool + Sync);

impl Schemas {
    pub fn get<'a>(
        &'a self,
        request: GetSchemaRequest,
        may_read: Visible<'a>,
    ) -> BoxFuture<'a, Result<GetSchemaResponse>> {
        Box::pin(async move {
            let (subject, with_deleted) = (&request.subject, request.include_deleted);
            let version = match request.selector.unwrap_or(Selector::Version(LATEST)) {
                Selector::Id(id) => {
                    self.find_known(&|it| it.readable_use(&[id], subject, may_read))
                        .await?
                }
                Selector::Guid(guid) => {
                    let guid = Uuid::try_parse(&guid).map_err(|_| no_schema())?;
                    let find = |registry: &Registry| {
                        let ids: Vec<_> = registry.with_guid(guid).map(|it| it.id).collect();
                        registry.readable_use(&ids, subject, may_read)
                    };
                    self.find_known(&find).await?
                }
                Selector::Version(number) => {
                    self.refresh().await?;
                    self.copy
                        .read()
                        .version(subject, number, with_deleted)?
                        .clone()
                }
                Selector::Content(given) => {
                    self.refresh().await?;
                    self.copy.read().version(subject, LATEST, with_deleted)?;
                    let (source, candidate) = self.candidate(&given, false, true).await?;
                    let normalize =
                        request.normalize || self.copy.read().effective(subject).normalize;
                    let given = (&source, &candidate.schema);
                    let finding = self.find_version(subject, given, normalize, with_deleted);
                    finding.await?.ok_or_else(no_schema)?
                }
            };
            let mut schema = self.copy.read().describe(&version, true)?;
            if request.serialized && schema.format == Format::Protobuf.name() {
                let source = Source::of_id(&self.copy.read(), version.id)?;
                schema.text = self
                    .compute(move || Ok(source.parse()?.serialized().unwrap_or_default()))
                    .await?;
            }
            if request.resolved && schema.format == Format::Avro.name() {
                let source = Source::of_id(&self.copy.read(), version.id)?;
                schema.text = self.compute(move || source.common_form(false)).await?;
            }
            let mut referrers = Vec::new();
            if request.with_referrers {
                let registry = self.copy.read();
                referrers.extend(
                    registry
                        .referrers(&version)
                        .filter(|it| !it.is_deleted)
                        .map(|it| it.id),
                );
                referrers.dedup();
            }
            Ok(GetSchemaResponse {
                schema: Some(schema),
                referrers,
            })
        })
    }

    /// An id keeps its meaning, so only its absence needs the coordinator.
    async fn find_known(
        &self,
        find: &(dyn Fn(&Registry) -> Result<StoredVersion> + Sync),
    ) -> Result<StoredVersion> {
        if let Ok(version) = find(&self.copy.read()) {
            return Ok(version);
        }
        self.refresh().await?;
        find(&self.copy.read())
    }

    pub fn list<'a>(
        &'a self,
        request: ListSchemasRequest,
        is_visible: Visible<'a>,
    ) -> BoxFuture<'a, Result<ListSchemasResponse>> {
        Box::pin(async move {
            self.refresh().await?;
            let versions = self.copy.read().list(&request, is_visible)?;
            Ok(ListSchemasResponse { versions })
        })
    }
}

impl Registry {
    pub(crate) fn describe(
        &self,
        version: &StoredVersion,
        with_text: bool,
    ) -> Result<SchemaVersion> {
        let schema = self.schema(version.id)?;
        let mut described = SchemaVersion {
            subject: version.subject.clone(),
            version: version.version,
            id: version.id,
            guid: guids(schema)[0].to_string(),
            format: schema.format.clone(),
            is_deleted: version.is_deleted,
            ..SchemaVersion::default()
        };
        if with_text {
            described.text = str::from_utf8(&schema.text).unwrap_or_default().to_owned();
            let references = schema.references.iter().cloned();
            let references = references.map(|it| SchemaReference {
                name: it.name,
                subject: it.subject,
                version: it.version,
            });
            described.references = references.collect();
        }
        Ok(described)
    }

    /// Deserializers guess the subject from the topic, so it is only a preference.
    fn readable_use(
        &self,
        ids: &[u32],
        subject: &str,
        may_read: Visible<'_>,
    ) -> Result<StoredVersion> {
        let preferred = self
            .versions(subject, true)
            .rev()
            .filter(|it| ids.contains(&it.id));
        let mut uses = preferred
            .chain(ids.iter().flat_map(|id| self.uses(*id)))
            .peekable();
        let id = uses.peek().ok_or_else(no_schema)?.id;
        uses.find(|it| may_read(&it.subject)).cloned().ok_or_else(|| {
            let message = format!("the client may read no subject with the schema id {id}: allow Read on the topic subject:NAME");
            BrokerError::new(Reason::TopicForbidden, message).into()
        })
    }

    fn list(
        &self,
        request: &ListSchemasRequest,
        is_visible: Visible<'_>,
    ) -> Result<Vec<SchemaVersion>> {
        let (subject, prefix, with_deleted) = (
            &*request.subject,
            &*request.subject_prefix,
            request.include_deleted,
        );
        if !subject.is_empty() {
            self.version(subject, LATEST, with_deleted)?;
        }
        let candidates: Vec<_> = match request.id {
            Some(id) => self.uses(self.schema(id)?.id).collect(),
            None if !subject.is_empty() => self.versions(subject, true).collect(),
            None => {
                let from = self
                    .subjects
                    .range::<str, _>((Bound::Included(prefix), Bound::Unbounded));
                from.take_while(|it| it.0.starts_with(prefix))
                    .flat_map(|it| it.1)
                    .collect()
            }
        };
        let selected = candidates.into_iter().filter(|it| {
            (subject.is_empty() || it.subject == subject)
                && it.subject.starts_with(prefix)
                && (with_deleted || !it.is_deleted)
                && (!request.latest_only || self.latest(&it.subject, with_deleted) == Some(*it))
                && is_visible(&it.subject)
        });
        let limit = if request.limit == 0 {
            u32::MAX
        } else {
            request.limit
        };
        let (mut listed, mut bytes) = (Vec::new(), 0);
        for version in selected.skip(request.offset as usize).take(limit as usize) {
            let described = self.describe(version, request.with_text)?;
            // Many versions can share one large text.
            bytes += described.encoded_len();
            if bytes > MAX_BYTES {
                return Err(SchemaCode::TooLarge.error(format!(
                    "the list exceeds {MAX_BYTES} bytes: use a limit and an offset"
                )));
            }
            listed.push(described);
        }
        Ok(listed)
    }
}
