//! The requests about schemas, subjects and versions.

use quipu_broker::api::SchemaCode;
use quipu_proto::v1::{
    CheckSchemaRequest, DeleteSchemasRequest, GetSchemaRequest, ListSchemasRequest,
    RegisterSchemaRequest, SchemaVersion, get_schema_request::Selector,
};
use serde_json::json;

use crate::{
    call::{Call, unqualified},
    error::Result,
    json::{Shown, parse_schema, show},
};

impl Call<'_> {
    pub(crate) async fn get(self, subject: &str, selector: Selector) -> Result<SchemaVersion> {
        let getting = self.session.get_schema(GetSchemaRequest {
            subject: subject.to_owned(),
            selector: Some(selector),
            include_deleted: self.flag("deleted"),
            serialized: self.parameter("format").eq_ignore_ascii_case("serialized"),
            resolved: self.parameter("format").eq_ignore_ascii_case("resolved"),
            normalize: self.flag("normalize"),
            with_referrers: false,
        });
        Ok(getting.await?.schema.unwrap_or_default())
    }

    pub(crate) async fn referrers(self, subject: &str, selector: Selector) -> Result<String> {
        let getting = self.session.get_schema(GetSchemaRequest {
            subject: subject.to_owned(),
            include_deleted: selector != Selector::Version(0),
            selector: Some(selector),
            with_referrers: true,
            ..GetSchemaRequest::default()
        });
        self.page(&getting.await?.referrers)
    }

    async fn list(self, request: ListSchemasRequest) -> Result<Vec<SchemaVersion>> {
        let listing = self.session.list_schemas(ListSchemasRequest {
            subject_prefix: unqualified(&self.parameter("subjectPrefix")).to_owned(),
            include_deleted: self.flag("deleted") || self.flag("deletedOnly"),
            ..request
        });
        Ok(listing.await?.versions)
    }

    pub(crate) async fn schemas(self) -> Result<String> {
        let listing = self.list(ListSchemasRequest {
            latest_only: self.flag("latestOnly"),
            with_text: true,
            offset: self.count("offset")?,
            limit: self.count("limit")?,
            ..ListSchemasRequest::default()
        });
        let versions = listing.await?;
        Ok(serde_json::to_string(&Vec::from_iter(
            versions.iter().map(Shown::new),
        ))?)
    }

    pub(crate) async fn subjects(self, id: Option<u32>) -> Result<String> {
        let deleted_only = self.flag("deletedOnly");
        let latest_only = id.is_none() && !deleted_only;
        let versions = self
            .list(ListSchemasRequest {
                id,
                latest_only,
                ..ListSchemasRequest::default()
            })
            .await?;
        let subjects = versions.chunk_by(|a, b| a.subject == b.subject);
        let subjects = subjects.filter(|it| !deleted_only || it.iter().all(|it| it.is_deleted));
        self.page(&Vec::from_iter(subjects.map(|it| &it[0].subject)))
    }

    pub(crate) async fn uses(self, id: u32) -> Result<String> {
        let versions = self
            .list(ListSchemasRequest {
                id: Some(id),
                ..ListSchemasRequest::default()
            })
            .await?;
        let uses = versions
            .iter()
            .map(|it| json!({"subject": it.subject, "version": it.version}));
        self.page(&Vec::from_iter(uses))
    }

    pub(crate) async fn versions(self, subject: &str) -> Result<String> {
        let (subject, deleted_only) = (subject.to_owned(), self.flag("deletedOnly"));
        let versions = self
            .list(ListSchemasRequest {
                subject,
                ..ListSchemasRequest::default()
            })
            .await?;
        let versions = versions.iter().filter(|it| it.is_deleted || !deleted_only);
        self.page(&Vec::from_iter(versions.map(|it| it.version)))
    }

    pub(crate) async fn register(self, subject: &str) -> Result<String> {
        let registering = self.session.register_schema(RegisterSchemaRequest {
            schema: Some(parse_schema(subject, self.body)?),
            normalize: self.flag("normalize"),
            is_import: false,
        });
        let registered = registering.await?.schema.unwrap_or_default();
        match self.parameter("format").is_empty() {
            true => show(&registered),
            false => show(&self.get(subject, Selector::Id(registered.id)).await?),
        }
    }

    pub(crate) async fn check(self, subject: &str, version: Option<u32>) -> Result<String> {
        let schema = Some(parse_schema(subject, self.body)?);
        let mut checked = self
            .session
            .check_schema(CheckSchemaRequest { schema, version })
            .await;
        // This route has one code for a missing subject and a missing version.
        if let Err(error) = &mut checked
            && error.code.is_not_found()
        {
            error.code = SchemaCode::VersionNotFound;
        }
        let problems = checked?.problems;
        let mut answer = json!({"is_compatible": problems.is_empty()});
        if self.flag("verbose") || !problems.is_empty() {
            answer["messages"] = problems.into();
        }
        Ok(answer.to_string())
    }

    pub(crate) async fn delete(self, subject: &str, version: Option<u32>) -> Result<String> {
        let (subject, permanent) = (subject.to_owned(), self.flag("permanent"));
        let deleted = self
            .session
            .delete_schemas(DeleteSchemasRequest {
                subject,
                version,
                permanent,
            })
            .await?;
        Ok(match (version, &deleted.versions[..]) {
            (Some(_), [number]) => number.to_string(),
            (_, numbers) => serde_json::to_string(numbers)?,
        })
    }
}
