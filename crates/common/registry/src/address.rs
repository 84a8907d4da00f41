//! Parses the URL of a registry.

use anyhow::{Context, Result, ensure};
use reqwest::Url;

/// No error repeats the text, which can contain a password.
pub(crate) fn parse(text: &str, option: &str) -> Result<Url> {
    let url = Url::parse(text)
        .ok()
        .or_else(|| with_encoded_credentials(text));
    let url = url.filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url
        .with_context(|| format!("{option} is not a URL: use http://HOST:PORT or https://HOST"))?;
    // In `http://user:12/34@host`, the user looks like a host, and the password like a path.
    let has_colon = text.split('/').nth(2).is_some_and(|it| it.contains(':'));
    ensure!(
        !(has_colon && url.path().contains('@')),
        "{option} is ambiguous: encode a / in the password as %2F, and an @ in the path as %40"
    );
    Ok(url)
}

/// Secrets in Base64 often have a slash, which would end the host.
fn with_encoded_credentials(text: &str) -> Option<Url> {
    let (scheme, rest) = text.split_once("://")?;
    let (credentials, location) = rest.rsplit_once('@')?;
    let (user, password) = credentials.split_once(':')?;
    let mut url = Url::parse(&format!("{scheme}://{location}")).ok()?;
    url.set_username(user).ok()?;
    url.set_password(Some(password)).ok()?;
    Some(url)
}
