//! Keeps secrets out of the arguments of a process, which all users of a machine can read.

use std::{ffi::OsString, path::Path};

use anyhow::{Context, Result, ensure};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use quipu_client::ExposeSecret;

use crate::files;

/// Returns why a command line is refused. The parser cannot do this, because it treats an option's
/// variable like the option.
pub(crate) fn refusal(arguments: &[OsString]) -> Option<String> {
    let words = arguments.iter().map(|it| it.to_string_lossy());
    let words: Vec<_> = words.take_while(|it| it != "--").collect();
    words.iter().enumerate().find_map(|(index, word)| {
        let next = words.get(index + 1).map_or("", |it| it);
        let (option, value) = word.split_once('=').unwrap_or((word, next));
        let remedy = match option {
            "--sqs-access-key" => "set QUIPU_SQS_ACCESS_KEY, or sqs_access_key in the node's file",
            "--registry" if has_password(value) => {
                "put the URL into QUIPU_REGISTRY, or give a client --registry-password-file"
            }
            // The option of a read takes a cursor, which also has colons and an `@`.
            "--from" if value.contains("://") && has_password(value) => {
                "put the URL into QUIPU_REGISTRY, or use --from-password-file"
            }
            _ => return None,
        };
        Some(format!(
            "{option} has a secret, which all users of this machine can read in an argument: {remedy}"
        ))
    })
}

fn credentials(url: &str) -> Option<&str> {
    Some(url.split_once(':')?.1.rsplit_once('@')?.0)
}

fn has_password(url: &str) -> bool {
    credentials(url).is_some_and(|it| it.contains(':'))
}

/// Adds the password in a file to a URL that names a user. `option` is the place of the URL.
pub fn with_password(url: &str, file: Option<&Path>, option: &str) -> Result<String> {
    let Some(file) = file else {
        return Ok(url.to_owned());
    };
    let advice =
        || format!("{option}-password-file needs a URL of the form https://USER@HOST in {option}");
    ensure!(!has_password(url), advice());
    let (start, location) = url.rsplit_once('@').with_context(advice)?;
    let password = files::read_password(file)?;
    let password = utf8_percent_encode(password.expose_secret(), NON_ALPHANUMERIC);
    Ok(format!("{start}:{password}@{location}"))
}
