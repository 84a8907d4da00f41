//! Separates the errors of an object store that can go away from those that need the operator.

use std::io;

use object_store::Error;
use quipu_remote::{BucketError, BucketErrorKind};

/// Stores send these errors with the status 400, although the same request can succeed.
const TRANSIENT_CODES: [&str; 6] = [
    "RequestTimeout<",
    "IncompleteBody",
    "BadDigest",
    "CrcMismatch",
    "Md5Mismatch",
    "Throttl",
];
const MAX_DETAIL_CHARS: usize = 300;

/// Returns whether the text of a generic error shows that a retry cannot succeed. The library keeps
/// the type of a failed request private, so only its text has the status.
pub fn is_refusal(text: &str) -> bool {
    match status(text) {
        Some(408 | 409 | 429) => false,
        Some(300..=499 | 501) => !TRANSIENT_CODES.iter().any(|code| text.contains(code)),
        Some(_) => false,
        None => text.contains("redirect without LOCATION"),
    }
}

pub(crate) fn is_conflict(error: &Error) -> bool {
    status(&error.to_string()) == Some(409)
}

/// Returns whether the store lacks a feature of the request. A directory can lack hard links.
pub(crate) fn is_not_implemented(error: &Error) -> bool {
    /// The error of `link` on such a file system.
    const EPERM: i32 = 1;
    let lacks_links = |cause: &io::Error| {
        cause.kind() == io::ErrorKind::Unsupported || cause.raw_os_error() == Some(EPERM)
    };
    let text = error.to_string();
    match error {
        Error::NotImplemented { .. } => true,
        Error::Generic {
            store: "LocalFileSystem",
            source,
        } => source
            .source()
            .and_then(|it| it.downcast_ref::<io::Error>())
            .is_some_and(lacks_links),
        _ => status(&text) == Some(501) || text.contains("<Code>NotImplemented<"),
    }
}

fn status(text: &str) -> Option<u16> {
    text.split_once("non-2xx status code: ")?
        .1
        .get(..3)?
        .parse()
        .ok()
}

pub(crate) fn classify(url: &str, verb: &str, path: &str, error: &Error) -> BucketError {
    let (text, root) = (error.to_string(), root_cause(error));
    let has_no_bucket = ["NoSuchBucket", "ContainerNotFound"]
        .iter()
        .any(|it| text.contains(it));
    let kind = match error {
        Error::NotFound { .. } if verb != "write" && !has_no_bucket => {
            return BucketError::missing(path);
        }
        _ if status(&text) == Some(416) || text.contains("Requested range was invalid") => {
            return BucketError::corrupt(path, "it is cut short");
        }
        Error::Generic { .. } if !is_refusal(&text) => BucketErrorKind::Unavailable,
        _ => BucketErrorKind::Refused,
    };
    let advice = match kind {
        _ if root.contains("UnknownIssuer") => {
            "install the CA certificates of the system, or name the store's CA in SSL_CERT_FILE"
        }
        BucketErrorKind::Refused if has_no_bucket => "create the bucket",
        BucketErrorKind::Refused => "check the bucket, its region and the credentials",
        _ => "check the connection to the store and the credentials",
    };
    let message = format!(
        "cannot {verb} {url}/{path}: {}: {advice}",
        detail(&text, &root)
    );
    BucketError::new(kind, message)
}

fn root_cause(error: &Error) -> String {
    let causes = std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source());
    causes.last().map(ToString::to_string).unwrap_or_default()
}

/// Returns the cause of an error without the secrets that its text can have.
pub fn describe_error(error: &Error) -> String {
    detail(&error.to_string(), &root_cause(error))
}

/// The body of a refusal can repeat the signed request, with its session token. Only the code and
/// the message are shown.
fn detail(text: &str, root: &str) -> String {
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0)
    };
    let detail = match (element("Code"), element("Message"), status(text)) {
        (Some(code), message, _) => format!("{code} ({})", message.unwrap_or_default()),
        (None, _, Some(status)) => format!("the store answers with the status {status}"),
        // The URL of a request can contain a signature.
        (None, _, None) => root.split('?').next().unwrap_or_default().to_owned(),
    };
    detail
        .chars()
        .filter(|it| !it.is_control())
        .take(MAX_DETAIL_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_that_the_network_has_changed_can_succeed_later() {
        for code in ["BadDigest", "CrcMismatch", "Md5Mismatch"] {
            let text = format!("non-2xx status code: 400 Bad Request: <Code>{code}</Code>");
            assert!(!is_refusal(&text), "{code}");
        }
    }

    #[test]
    fn a_refusal_shows_its_cause_but_not_the_signed_request() {
        let body = "non-2xx status code: 403 Forbidden: <Error><Code>SignatureDoesNotMatch</Code>\
            <Message>Check your key.</Message><CanonicalRequest>x-amz-security-token:TOKEN";
        let error = Error::Generic {
            store: "S3",
            source: body.into(),
        };
        let error = classify("s3://b", "read", "owner", &error);
        assert_eq!(error.kind, BucketErrorKind::Refused);
        assert!(
            error
                .message
                .contains("SignatureDoesNotMatch (Check your key.)"),
            "{error}"
        );
        assert!(!error.message.contains("TOKEN"), "{error}");
    }
}
