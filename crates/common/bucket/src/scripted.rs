//! A network for tests. It records the requests, and returns prepared answers without a socket.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use http::Method;
use object_store::{
    ClientOptions, RetryConfig,
    aws::AmazonS3Builder,
    azure::MicrosoftAzureBuilder,
    client::{
        HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpResponseBody,
        HttpService,
    },
    gcp::GoogleCloudStorageBuilder,
};

const ENDPOINT: &str = "http://127.0.0.1:1";

#[derive(Clone, Debug)]
pub(crate) struct Scripted {
    answers: Arc<Mutex<VecDeque<HttpResponse>>>,
    requests: Arc<Mutex<Vec<HttpRequest>>>,
}

impl Scripted {
    pub(crate) fn new(answers: impl IntoIterator<Item = HttpResponse>) -> Self {
        Self {
            answers: Arc::new(Mutex::new(answers.into_iter().collect())),
            requests: Arc::default(),
        }
    }

    /// Returns a header that a request has exactly once.
    pub(crate) fn header(&self, request: usize, name: &str) -> String {
        let requests = self.requests.lock().unwrap();
        let values = Vec::from_iter(requests[request].headers().get_all(name));
        assert_eq!(values.len(), 1, "{name}");
        values[0].to_str().unwrap().to_owned()
    }

    pub(crate) fn methods(&self) -> Vec<Method> {
        let requests = self.requests.lock().unwrap();
        requests.iter().map(|it| it.method().clone()).collect()
    }
}

impl HttpConnector for Scripted {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl HttpService for Scripted {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.requests.lock().unwrap().push(request);
        Ok(self.answers.lock().unwrap().pop_front().unwrap())
    }
}

pub(crate) fn answer(status: u16, headers: &[(&str, &str)], body: &str) -> HttpResponse {
    let mut answer = http::Response::builder()
        .status(status)
        .header("etag", "1")
        .header("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")
        .header("content-length", body.len());
    for (name, value) in headers {
        answer = answer.header(*name, *value);
    }
    let body = HttpResponseBody::from(body.to_owned());
    answer.body(body).unwrap()
}

fn no_retries() -> RetryConfig {
    RetryConfig {
        max_retries: 0,
        ..RetryConfig::default()
    }
}

pub(crate) fn google() -> GoogleCloudStorageBuilder {
    GoogleCloudStorageBuilder::new()
        .with_base_url(ENDPOINT)
        .with_bucket_name("bucket")
        .with_bearer_token("token")
        .with_retry(no_retries())
}

pub(crate) fn azure() -> MicrosoftAzureBuilder {
    MicrosoftAzureBuilder::new()
        .with_endpoint(ENDPOINT.to_owned())
        .with_account("account")
        .with_container_name("container")
        .with_access_key("a2V5")
        .with_retry(no_retries())
}

pub(crate) fn s3() -> AmazonS3Builder {
    AmazonS3Builder::new()
        .with_endpoint(ENDPOINT)
        .with_bucket_name("bucket")
        .with_access_key_id("id")
        .with_secret_access_key("key")
        .with_retry(no_retries())
}
