//! The URLs to which a node sends HTTP requests.

use std::{fmt, str::FromStr};

use http::{Uri, uri::Authority};

use super::{
    destination::{RefusedDestination, is_refused},
    trust::server_name,
};

const MAX_URL_BYTES: usize = 2048;

/// A text that is not a usable URL. The error does not repeat it, because it may have a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the URL is invalid: use http[s]://HOST[:PORT][/PATH] without a user name, in at most {MAX_URL_BYTES} bytes"
)]
pub struct InvalidUrl;

/// An `http` or `https` URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpUrl {
    pub(super) uses_tls: bool,
    authority: Authority,
    /// The path and the query.
    target: String,
}

impl FromStr for HttpUrl {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        let uri: Uri = text.parse().map_err(|_| InvalidUrl)?;
        let uses_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(InvalidUrl),
        };
        let authority = uri.authority().ok_or(InvalidUrl)?.clone();
        if text.len() > MAX_URL_BYTES || authority.as_str().contains('@') {
            return Err(InvalidUrl);
        }
        server_name(authority.host()).map_err(|_| InvalidUrl)?;
        if authority.as_str() != authority.host() && authority.port_u16().is_none() {
            return Err(InvalidUrl);
        }
        Ok(Self {
            uses_tls,
            target: match uri.query() {
                Some(query) => format!("{}?{query}", uri.path()),
                None => uri.path().to_owned(),
            },
            authority,
        })
    }
}

impl HttpUrl {
    /// Checks a host that is an address. A name is checked at each connection. Parsing does not do
    /// this, because stored URLs must stay readable.
    ///
    /// # Errors
    /// Returns an error if a node sends no request to that address.
    pub fn check_destination(&self) -> Result<(), RefusedDestination> {
        // The parser of the HTTP client decides which hosts are addresses.
        let url = reqwest::Url::parse(&self.to_string()).ok();
        let host = url.as_ref().and_then(reqwest::Url::host_str);
        match host.and_then(|it| it.trim_matches(['[', ']']).parse().ok()) {
            Some(address) if is_refused(address) => Err(RefusedDestination),
            _ => Ok(()),
        }
    }

    /// Returns the URL without its path and query, which are often the token of a webhook.
    pub fn redacted(&self) -> String {
        let target = if self.target == "/" { "/" } else { "/(hidden)" };
        let shown = Self {
            target: target.to_owned(),
            ..self.clone()
        };
        shown.to_string()
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.uses_tls { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority, self.target)
    }
}

#[cfg(test)]
mod tests {
    use super::HttpUrl;

    #[test]
    fn http_url_needs_a_scheme_and_a_host_and_has_no_user() {
        for (text, normal) in [
            ("http://a.example", "http://a.example/"),
            ("https://a.example?x=1#y", "https://a.example/?x=1"),
            ("https://[::1]:8/a/b", "https://[::1]:8/a/b"),
        ] {
            let url: HttpUrl = text.parse().unwrap();
            assert_eq!(url.to_string(), normal);
        }
        for text in [
            "a.example/hook",
            "file:///etc/passwd",
            "ftp://a.example",
            "http://ada:secret@a.example:80",
            "http://a.example:65536",
            "http://a.example/\r\nx: y",
            &format!("http://a.example/{}", "x".repeat(2048)),
        ] {
            assert!(text.parse::<HttpUrl>().is_err(), "{text}");
        }
    }
}
