//! Adds what `object_store` omits in its requests.
//!
//! The library sends only the checksums of AWS, and takes a pending copy in Azure for a complete
//! one.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use async_trait::async_trait;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures::TryStreamExt;
use http::{
    HeaderValue, Method,
    header::{AUTHORIZATION, CONTENT_LENGTH},
};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::{
    ClientOptions, CredentialProvider,
    aws::{AmazonS3, AmazonS3Builder, AwsAuthorizer, AwsCredential},
    azure::{AzureAuthorizer, AzureCredential, MicrosoftAzure, MicrosoftAzureBuilder},
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
    gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder},
};

const COPY_INTERVAL: Duration = Duration::from_secs(1);
const COPY_SOURCE: &str = "x-ms-copy-source";
const COPY_STATUS: &str = "x-ms-copy-status";

/// The credentials exist only once the store is built. They can own one of its clients.
type Credentials<T> = Arc<OnceLock<Weak<dyn CredentialProvider<Credential = T>>>>;
type AzureCredentials = Credentials<AzureCredential>;

/// Builds a store for an S3 server whose uploads have an MD5.
pub(crate) fn build_s3(
    builder: AmazonS3Builder,
    network: impl HttpConnector,
) -> object_store::Result<AmazonS3> {
    let credentials = Credentials::default();
    let cloud = Cloud::S3(Arc::clone(&credentials));
    let store = builder
        .with_unsigned_payload(true)
        .with_http_connector(Connector { network, cloud })
        .build()?;
    credentials.get_or_init(|| Arc::downgrade(store.credentials()));
    Ok(store)
}

pub(crate) fn build_google(
    builder: GoogleCloudStorageBuilder,
    network: impl HttpConnector,
) -> object_store::Result<GoogleCloudStorage> {
    let cloud = Cloud::Google;
    builder
        .with_http_connector(Connector { network, cloud })
        .build()
}

pub(crate) fn build_azure(
    builder: MicrosoftAzureBuilder,
    network: impl HttpConnector,
) -> object_store::Result<MicrosoftAzure> {
    let credentials = AzureCredentials::default();
    let cloud = Cloud::Azure(Arc::clone(&credentials));
    let store = builder
        .with_http_connector(Connector { network, cloud })
        .build()?;
    credentials.get_or_init(|| Arc::downgrade(store.credentials()));
    Ok(store)
}

#[derive(Clone, Debug)]
enum Cloud {
    S3(Credentials<AwsCredential>),
    Google,
    Azure(AzureCredentials),
}

#[derive(Debug)]
struct Connector<N> {
    network: N,
    cloud: Cloud,
}

impl<N: HttpConnector> HttpConnector for Connector<N> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Service {
            client: self.network.connect(options)?,
            cloud: self.cloud.clone(),
        }))
    }
}

#[derive(Debug)]
struct Service {
    client: HttpClient,
    cloud: Cloud,
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_upload = request.method() == Method::PUT && request.body().content_length() > 0;
        match &self.cloud {
            Cloud::S3(credentials) if is_upload => {
                let checksum = checksum(&request, md5_of).await?;
                request.headers_mut().insert("content-md5", checksum);
                sign_again_for_s3(&mut request, credentials).await?;
            }
            Cloud::Google if is_upload => {
                let checksum = checksum(&request, crc32c_of).await?;
                request.headers_mut().insert("x-goog-hash", checksum);
            }
            Cloud::Azure(credentials) if is_upload => {
                let checksum = checksum(&request, md5_of).await?;
                request.headers_mut().insert("content-md5", checksum);
                sign_again(&mut request, credentials).await?;
            }
            Cloud::Azure(credentials) if request.headers().contains_key(COPY_SOURCE) => {
                return self.copy(request, credentials).await;
            }
            _ => {}
        }
        self.client.execute(request).await
    }
}

impl Service {
    /// Returns when the copy has ended. The caller limits the time.
    async fn copy(
        &self,
        request: HttpRequest,
        credentials: &AzureCredentials,
    ) -> Result<HttpResponse, HttpError> {
        let mut poll = request.clone();
        *poll.method_mut() = Method::HEAD;
        poll.headers_mut().remove(COPY_SOURCE);
        poll.headers_mut().remove(CONTENT_LENGTH);
        let mut response = self.client.execute(request).await?;
        loop {
            let status = response.headers().get(COPY_STATUS).cloned();
            match status.as_ref().map(HeaderValue::as_bytes) {
                Some(b"pending") => tokio::time::sleep(COPY_INTERVAL).await,
                Some(b"failed" | b"aborted") => return Err(failed("the store gave up the copy")),
                _ => return Ok(response),
            }
            sign_again(&mut poll, credentials).await?;
            response = self.client.execute(poll.clone()).await?;
        }
    }
}

fn crc32c_of(parts: &[Bytes]) -> String {
    let crc = parts
        .iter()
        .fold(0, |crc, it| crc32c::crc32c_append(crc, it));
    format!("crc32c={}", BASE64_STANDARD.encode(crc.to_be_bytes()))
}

fn md5_of(parts: &[Bytes]) -> String {
    let mut md5 = Md5::new();
    parts.iter().for_each(|it| md5.update(it));
    BASE64_STANDARD.encode(&md5.finalize()[..])
}

async fn checksum(
    request: &HttpRequest,
    compute: fn(&[Bytes]) -> String,
) -> Result<HeaderValue, HttpError> {
    let body = request.body().clone().into_data_stream();
    let parts: Vec<Bytes> = body.try_collect().await?;
    let computed = tokio::task::spawn_blocking(move || compute(&parts)).await;
    HeaderValue::try_from(computed.map_err(failed)?).map_err(failed)
}

/// The signature with an account's key covers the method and the headers. Tokens cover neither.
async fn sign_again(
    request: &mut HttpRequest,
    credentials: &AzureCredentials,
) -> Result<(), HttpError> {
    let Some(account) = signing_account(request) else {
        return Ok(());
    };
    let credential = current(credentials).await?;
    request.headers_mut().remove(AUTHORIZATION);
    AzureAuthorizer::new(&credential, &account)
        .try_authorize(request)
        .map_err(failed)
}

async fn sign_again_for_s3(
    request: &mut HttpRequest,
    credentials: &Credentials<AwsCredential>,
) -> Result<(), HttpError> {
    let Some(region) = signing_region(request) else {
        return Ok(());
    };
    let credential = current(credentials).await?;
    request.headers_mut().remove(AUTHORIZATION);
    AwsAuthorizer::new(&credential, "s3", &region)
        .with_sign_payload(false)
        .try_authorize(request, None)
        .map_err(failed)
}

async fn current<T: 'static>(credentials: &Credentials<T>) -> Result<Arc<T>, HttpError> {
    let provider = credentials.get().and_then(Weak::upgrade);
    let provider = provider.ok_or_else(|| failed("the store is closed"))?;
    provider.get_credential().await.map_err(failed)
}

fn signing_region(request: &HttpRequest) -> Option<String> {
    let authorization = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (scope, _) = authorization.split_once("/s3/aws4_request")?;
    Some(scope.rsplit_once('/')?.1.to_owned())
}

fn signing_account(request: &HttpRequest) -> Option<String> {
    let authorization = request.headers().get(AUTHORIZATION)?.to_str().ok()?;
    let (account, _) = authorization.strip_prefix("SharedKey ")?.split_once(':')?;
    Some(account.to_owned())
}

fn failed(cause: impl std::fmt::Display) -> HttpError {
    let error = std::io::Error::other(cause.to_string());
    HttpError::new(HttpErrorKind::Unknown, error)
}

#[cfg(test)]
mod tests {
    use object_store::{ObjectStoreExt, PutPayload, path::Path};

    use super::*;
    use crate::scripted::{Scripted, answer, azure, google, s3};

    fn digits() -> PutPayload {
        PutPayload::from_iter([Bytes::from("1234"), Bytes::from("56789")])
    }

    #[tokio::test]
    async fn an_upload_to_an_s3_server_has_a_signed_md5() {
        let network = Scripted::new([answer(200, &[], "")]);
        let store = build_s3(s3().with_region("eu-3"), network.clone()).unwrap();
        store.put(&Path::from("a"), digits()).await.unwrap();
        assert_eq!(network.header(0, "content-md5"), "JfnnlDI7RTiF9RgfG2JNCw==");
        let signature = network.header(0, "authorization");
        let expected = "/eu-3/s3/aws4_request, SignedHeaders=content-md5;host;";
        assert!(signature.contains(expected), "{signature}");
    }

    #[tokio::test]
    async fn an_upload_to_google_has_its_crc32c() {
        let network = Scripted::new([answer(200, &[], "")]);
        let store = build_google(google(), network.clone()).unwrap();
        store.put(&Path::from("a"), digits()).await.unwrap();
        // The check value of CRC-32C is E3069283.
        assert_eq!(network.header(0, "x-goog-hash"), "crc32c=4waSgw==");
    }

    #[tokio::test]
    async fn an_upload_to_azure_has_its_md5_and_one_signature() {
        let network = Scripted::new([answer(201, &[], "")]);
        let store = build_azure(azure(), network.clone()).unwrap();
        store.put(&Path::from("a"), digits()).await.unwrap();
        assert_eq!(network.header(0, "content-md5"), "JfnnlDI7RTiF9RgfG2JNCw==");
        let signature = network.header(0, "authorization");
        assert!(signature.starts_with("SharedKey account:"), "{signature}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_in_azure_ends_only_when_the_store_has_finished_it() {
        for (last, succeeds) in [("success", true), ("failed", false)] {
            let states = ["pending", "pending", last];
            let network = Scripted::new(states.map(|it| answer(200, &[(COPY_STATUS, it)], "")));
            let store = build_azure(azure(), network.clone()).unwrap();
            let copied = store.copy(&Path::from("a"), &Path::from("b")).await;
            assert_eq!(copied.is_ok(), succeeds, "{copied:?}");
            assert_eq!(network.methods(), [Method::PUT, Method::HEAD, Method::HEAD]);
        }
    }
}
