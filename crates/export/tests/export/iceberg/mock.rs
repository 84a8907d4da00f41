//! A REST catalog with one table, an endpoint for tokens and an S3 server, which fail on request.

use std::{
    collections::VecDeque,
    fs,
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::{
    Router,
    body::Bytes,
    http::{HeaderMap, Method, StatusCode, Uri},
    response::{IntoResponse, Response},
};
use serde_json::{Value, json};

use super::table::Table;
use crate::fixture::{Fixture, serve};

const TABLES: &str = "/v1/main%7Cx/namespaces/a%1Fb/tables";
/// The requests that a token serves.
const TOKEN_USES: u32 = 3;

/// What happens to a commit.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// It is applied, and the answer is an error.
    LostAnswer,
    /// The answer is an error, and it is applied just before the next commit.
    Late,
    /// The answer is an error.
    Refused,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) metadata: Value,
    pub(super) faults: VecDeque<Fault>,
    /// Whether requests need a token, and files are in S3 with vended credentials.
    pub(super) is_secured: bool,
    /// The numbers of the newest token and of the newest key.
    pub(super) issued: (u32, u32),
    /// The number of the next reads of the table that get the status 429.
    pub(super) throttled: u32,
    /// Whether a request needs the header `x-project`, and must not ask for credentials.
    pub(super) is_strict: bool,
    token_uses: u32,
    late: Option<Value>,
    directory: PathBuf,
}

pub(super) struct Catalog {
    pub(super) url: String,
    state: Arc<Mutex<State>>,
}

impl Catalog {
    pub(super) fn start(fixture: &Fixture) -> Self {
        let directory = fixture.dir.path().join("warehouse");
        let state = Arc::new(Mutex::new(State {
            directory,
            ..State::default()
        }));
        let shared = Arc::clone(&state);
        let handler = move |method: Method, uri: Uri, headers: HeaderMap, body: Bytes| async move {
            shared
                .lock()
                .unwrap()
                .answer(&method, uri.path(), &headers, &body)
        };
        Self {
            url: serve(Router::new().fallback(handler)),
            state,
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub(super) fn export(&self) -> String {
        format!("export t --catalog {} --table a.b.t", self.url)
    }

    pub(super) fn table(&self) -> Table {
        let state = self.state();
        Table {
            metadata: state.metadata.clone(),
            bucket: state.directory.clone(),
        }
    }
}

fn ok(body: &Value) -> Response {
    body.to_string().into_response()
}

/// A catalog assigns its own ids.
fn renumber(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(renumber),
        Value::Object(members) => {
            for (name, member) in members {
                match member.as_i64() {
                    Some(id) if name == "id" || name == "element-id" => *member = (100 - id).into(),
                    _ => renumber(member),
                }
            }
        }
        _ => {}
    }
}

impl State {
    fn answer(
        &mut self,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Response {
        let header = |name| headers.get(name).map_or("", |it| it.to_str().unwrap());
        if let Some(key) = path.strip_prefix("/lake/").filter(|it| !it.is_empty()) {
            return self.store(method, key, header("authorization"), body);
        }
        if path.trim_end_matches('/') == "/lake" {
            return self.list();
        }
        if path == "/v1/oauth/tokens" {
            if !body.ends_with(b"client_id=me&client_secret=a+secret") {
                return (StatusCode::UNAUTHORIZED, r#"{"error": "invalid_client"}"#)
                    .into_response();
            }
            (self.issued.0, self.token_uses) = (self.issued.0 + 1, 0);
            return ok(&json!({"access_token": self.issued.0.to_string(), "expires_in": 3600}));
        }
        self.token_uses += 1;
        let is_valid = header("authorization") == format!("Bearer {}", self.issued.0)
            && self.token_uses <= TOKEN_USES;
        if self.is_secured && !is_valid {
            return StatusCode::UNAUTHORIZED.into_response();
        }
        if self.is_strict
            && (header("x-project") != "p" || !header("x-iceberg-access-delegation").is_empty())
        {
            return StatusCode::BAD_REQUEST.into_response();
        }
        if method == Method::GET && self.throttled > 0 {
            self.throttled -= 1;
            return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "0")]).into_response();
        }
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        match (method.as_str(), path.strip_prefix(TABLES)) {
            _ if path == "/v1/config" => ok(&json!({"overrides": {"prefix": "main%7Cx"}})),
            ("POST", None) if path.ends_with("/namespaces") => ok(&request),
            ("POST", Some("")) if self.metadata.is_null() => self.create(request),
            ("POST", Some("")) => StatusCode::CONFLICT.into_response(),
            ("GET", Some("/t")) if !self.metadata.is_null() => self.load(header("host")),
            ("POST", Some("/t")) => self.commit(request).into_response(),
            _ => StatusCode::NOT_FOUND.into_response(),
        }
    }

    fn create(&mut self, mut request: Value) -> Response {
        renumber(&mut request["schema"]);
        let version = request["properties"]
            .as_object_mut()
            .unwrap()
            .remove("format-version");
        assert_eq!(version.unwrap(), "2");
        let location = match self.is_secured {
            _ if request["location"].is_string() => {
                request["location"].as_str().unwrap().to_owned()
            }
            true => "s3://lake/t".to_owned(),
            false => format!("file:{}/t", self.directory.display()),
        };
        self.metadata = json!({
            "format-version": 2, "table-uuid": "1", "location": location, "last-updated-ms": 0,
            "last-sequence-number": 0, "last-column-id": 100, "current-schema-id": 0,
            "schemas": [request["schema"]], "partition-specs": [{"spec-id": 0, "fields": []}],
            "properties": request["properties"], "current-snapshot-id": -1, "snapshots": [],
        });
        ok(&json!({"metadata": self.metadata}))
    }

    fn load(&mut self, host: &str) -> Response {
        self.issued.1 += 1;
        let config = json!({
            "s3.access-key-id": format!("key{}", self.issued.1), "s3.secret-access-key": "secret",
            "s3.endpoint": format!("http://{host}"), "s3.session-token-expires-at-ms": "0",
        });
        ok(
            &json!({"metadata": self.metadata, "storage-credentials": [{"prefix": "s3://lake", "config": config}]}),
        )
    }

    /// Lists the data files, whatever the prefix is.
    fn list(&self) -> Response {
        let files = fs::read_dir(self.directory.join("t/data"))
            .into_iter()
            .flatten();
        let entry = |name: &str| {
            format!(
                "<Contents><Key>t/data/{name}</Key><Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
        };
        let entries =
            String::from_iter(files.map(|it| entry(it.unwrap().file_name().to_str().unwrap())));
        format!("<ListBucketResult>{entries}</ListBucketResult>").into_response()
    }

    /// Only the newest key is valid.
    fn store(&self, method: &Method, key: &str, authorization: &str, body: &[u8]) -> Response {
        if !authorization.contains(&format!("Credential=key{}/", self.issued.1)) {
            return (
                StatusCode::BAD_REQUEST,
                "<Error><Code>ExpiredToken</Code></Error>",
            )
                .into_response();
        }
        let (path, tag) = (self.directory.join(key), [("etag", "\"1\"")]);
        if method == Method::PUT {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            return fs::write(path, body).map(|()| tag).unwrap().into_response();
        }
        assert_eq!(method, Method::GET);
        let found = fs::read(path).map(|it| (tag, it));
        found.map_err(|_| StatusCode::NOT_FOUND).into_response()
    }

    fn commit(&mut self, request: Value) -> StatusCode {
        if let Some(late) = self.late.take() {
            self.apply(&late);
        }
        match self.faults.pop_front() {
            None => return self.apply(&request),
            Some(Fault::LostAnswer) => assert_eq!(self.apply(&request), StatusCode::OK),
            Some(Fault::Late) => self.late = Some(request),
            Some(Fault::Refused) => {}
        }
        StatusCode::SERVICE_UNAVAILABLE
    }

    fn apply(&mut self, request: &Value) -> StatusCode {
        let table = &mut self.metadata;
        let holds = |it: &Value| match it["type"].as_str().unwrap() {
            "assert-table-uuid" => it["uuid"] == table["table-uuid"],
            "assert-ref-snapshot-id" => {
                table["current-snapshot-id"] == it["snapshot-id"].as_i64().unwrap_or(-1)
            }
            "assert-current-schema-id" => it["current-schema-id"] == table["current-schema-id"],
            _ => it["last-assigned-field-id"] == table["last-column-id"],
        };
        if !request["requirements"]
            .as_array()
            .unwrap()
            .iter()
            .all(holds)
        {
            return StatusCode::CONFLICT;
        }
        for update in request["updates"].as_array().unwrap() {
            match update["action"].as_str().unwrap() {
                "add-snapshot" => {
                    table["last-sequence-number"] = update["snapshot"]["sequence-number"].clone();
                    table["snapshots"]
                        .as_array_mut()
                        .unwrap()
                        .push(update["snapshot"].clone());
                }
                "set-snapshot-ref" => table["current-snapshot-id"] = update["snapshot-id"].clone(),
                "add-schema" => {
                    table["last-column-id"] = update["last-column-id"].clone();
                    table["schemas"]
                        .as_array_mut()
                        .unwrap()
                        .push(update["schema"].clone());
                }
                "set-current-schema" => {
                    table["current-schema-id"] =
                        (table["schemas"].as_array().unwrap().len() - 1).into();
                }
                _ => {
                    let updates = update["updates"].as_object().unwrap().clone();
                    table["properties"].as_object_mut().unwrap().extend(updates);
                }
            }
        }
        StatusCode::OK
    }
}
