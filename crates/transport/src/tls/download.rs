//! Downloads a small document over HTTPS.

use std::{error::Error, path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Empty, LengthLimitError, Limited};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs, pki_types::CertificateDer};
use tokio::{net::TcpStream, task::spawn_blocking, time::timeout};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::{files::read_pem, trust::server_name};

const MAX_DOCUMENT_BYTES: usize = 1 << 20;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(10);

type Cause = Box<dyn Error + Send + Sync>;

/// A failed download.
#[derive(Debug, thiserror::Error)]
#[error("could not download {url}: {cause}")]
pub struct DownloadError {
    url: String,
    cause: Cause,
}

/// Downloads an `https` URL. It trusts the system's CAs and those in the PEM file `extra_ca`.
///
/// # Errors
/// Returns an error unless the server sends status 200 and at most 1 MiB within 10 s. A redirect is
/// an error.
pub async fn download(url: &str, extra_ca: &Path) -> Result<Bytes, DownloadError> {
    timeout(DOWNLOAD_TIMEOUT, get(url, extra_ca))
        .await
        .unwrap_or_else(|_| Err(format!("no complete response within {DOWNLOAD_TIMEOUT:?}").into()))
        .map_err(|cause| DownloadError {
            url: url.to_owned(),
            cause,
        })
}

async fn get(url: &str, extra_ca: &Path) -> Result<Bytes, Cause> {
    let uri: Uri = url.parse()?;
    let (Some("https"), Some(authority)) = (uri.scheme_str(), uri.authority()) else {
        return Err("the URL must start with https://".into());
    };
    let (name, extra_ca) = (server_name(authority.host())?, extra_ca.to_owned());
    let connector = spawn_blocking(move || connector(&extra_ca)).await??;
    let tcp = TcpStream::connect((&*name.to_str(), uri.port_u16().unwrap_or(443))).await?;
    let tls = TokioIo::new(connector.connect(name, tcp).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(tls).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let request = Request::get(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header(header::HOST, authority.as_str())
        .header(header::USER_AGENT, "quipu")
        .body(Empty::<Bytes>::new())?;
    let response = sender.send_request(request).await?;
    if response.status() != StatusCode::OK {
        return Err(format!("the server responds with status {}", response.status()).into());
    }
    match Limited::new(response.into_body(), MAX_DOCUMENT_BYTES)
        .collect()
        .await
    {
        Err(error) if error.is::<LengthLimitError>() => {
            Err(format!("the document is larger than {MAX_DOCUMENT_BYTES} bytes").into())
        }
        body => Ok(body?.to_bytes()),
    }
}

fn connector(extra_ca: &Path) -> Result<TlsConnector, Cause> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots.add_parsable_certificates(read_pem::<CertificateDer<'_>>(extra_ca, "certificate")?);
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
