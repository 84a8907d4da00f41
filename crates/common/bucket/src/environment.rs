//! Reads the settings of stores from the environment.
//!
//! `object_store` puts the values into URLs and headers, and panics if they are invalid there.

use std::{ffi::OsString, str::FromStr};

use object_store::{
    aws::AmazonS3Builder, azure::MicrosoftAzureBuilder, gcp::GoogleCloudStorageBuilder,
};

use crate::network::Network;

/// The ends of the names of variables that contain a whole file.
const FILES: [&str; 2] = ["SERVICE_ACCOUNT_KEY", "CA_CERTIFICATE"];
/// The ends of the names of variables that become a part of a host name.
const HOST_PARTS: [&str; 2] = ["REGION", "ACCOUNT_NAME"];

/// Returns a builder with the trimmed values of the `AWS_…` variables.
pub(crate) fn s3_from_env() -> Result<AmazonS3Builder, String> {
    let settings = read("AWS_", std::env::vars_os())?.into_iter();
    // Some servers lack DeleteObjects, and each request deletes only one object.
    let builder = AmazonS3Builder::new()
        .with_disable_bulk_delete(true)
        .with_http_connector(Network);
    Ok(settings.fold(builder, |it, (key, value)| it.with_config(key, value)))
}

pub(crate) fn google_from_env() -> Result<GoogleCloudStorageBuilder, String> {
    let settings = read("GOOGLE_", std::env::vars_os())?.into_iter();
    let builder = GoogleCloudStorageBuilder::from_env();
    Ok(settings.fold(builder, |it, (key, value)| it.with_config(key, value)))
}

pub(crate) fn azure_from_env() -> Result<MicrosoftAzureBuilder, String> {
    let settings = read("AZURE_", std::env::vars_os())?.into_iter();
    let builder = MicrosoftAzureBuilder::from_env();
    Ok(settings.fold(builder, |it, (key, value)| it.with_config(key, value)))
}

/// Returns the variables with a prefix that the library knows.
fn read<Key: FromStr>(
    prefix: &str,
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Vec<(Key, String)>, String> {
    let mut settings = Vec::new();
    for (name, value) in variables {
        let name = name.to_string_lossy();
        let key = name.to_ascii_lowercase().parse::<Key>().ok();
        let Some(key) = key.filter(|_| name.starts_with(prefix)) else {
            continue;
        };
        let is_one_of = |ends: [&str; 2]| ends.iter().any(|it| name.ends_with(it));
        let is_allowed = |it: char| match is_one_of(HOST_PARTS) {
            true => it.is_ascii_alphanumeric() || "._-".contains(it),
            false => !it.is_control() || is_one_of(FILES),
        };
        let value = value
            .to_str()
            .map(|it| it.trim_start_matches('\u{feff}').trim());
        let Some(value) = value.filter(|it| it.chars().all(is_allowed)) else {
            return Err(format!(
                "{name} has a line break or another invalid character within its value: correct the variable"
            ));
        };
        settings.push((key, value.to_owned()));
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey;

    use super::*;

    #[test]
    fn s3_servers_need_no_bulk_deletion() {
        let value = s3_from_env()
            .unwrap()
            .get_config_value(&AmazonS3ConfigKey::DisableBulkDelete);
        assert_eq!(value.as_deref(), Some("true"));
    }

    #[test]
    fn values_are_trimmed_or_refused_without_being_shown() {
        for (name, value, expected) in [
            ("AWS_ACCESS_KEY_ID", "secret\n", Some("secret")),
            ("AWS_SESSION_TOKEN", "\u{feff} secret\r\n", Some("secret")),
            ("AWS_SECRET_ACCESS_KEY", "a secret", Some("a secret")),
            ("AWS_SESSION_TOKEN", "secret\nsecret", None),
            ("AWS_REGION", "\"secret\"", None),
        ] {
            let variables = [(name, value), ("AWS_PAGER", "a\nb")];
            let variables = variables.into_iter().map(|it| (it.0.into(), it.1.into()));
            match read::<AmazonS3ConfigKey>("AWS_", variables) {
                Ok(settings) => assert_eq!(Some(&*settings[0].1), expected),
                Err(error) => {
                    assert!(expected.is_none() && error.starts_with(name), "{error}");
                    assert!(!error.contains("secret"), "{error}");
                }
            }
        }
    }
}
