//! Generates passwords, reads them from files, and shows how clients use them.

use std::path::Path;

use anyhow::{Result, ensure};
use quipu_auth::SecretString;

use crate::files;

const MAX_PASSWORD_BYTES: usize = 1024;

/// Returns 160 random bits in hexadecimal, which needs no quoting in any configuration format.
pub(crate) fn generate() -> SecretString {
    let digits = rand::random::<[u8; 20]>().map(|byte| format!("{byte:02x}"));
    digits.concat().into()
}

/// Reads a password. A line break at the end of the file is not part of it.
pub(crate) fn read(path: &Path) -> Result<SecretString> {
    let text = files::read(path)?;
    let password = text.trim_end_matches(['\r', '\n']);
    ensure!(
        (1..=MAX_PASSWORD_BYTES).contains(&password.len()) && !password.contains('\n'),
        "{} does not contain a password: write one line of 1 to {MAX_PASSWORD_BYTES} bytes",
        path.display()
    );
    Ok(password.into())
}

/// Returns the settings for Java and librdkafka. Without `ca`, they trust the system's roots.
pub(crate) fn kafka_settings(user: &str, password: &str, ca: Option<&Path>) -> String {
    // The properties file and JAAS each remove one level of escapes.
    let [jaas_user, jaas_password] =
        [user, password].map(|text| text.replace('\\', r"\\\\").replace('"', r#"\\""#));
    let (java_ca, librdkafka_ca) = ca.map(Path::display).map_or_else(Default::default, |ca| {
        (
            format!("ssl.truststore.type=PEM\nssl.truststore.location={ca}\n"),
            format!("ssl.ca.location={ca}\n"),
        )
    });
    format!(
        "\
# Java
security.protocol=SASL_SSL
sasl.mechanism=SCRAM-SHA-256
sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
username=\"{jaas_user}\" password=\"{jaas_password}\";
{java_ca}
# librdkafka
security.protocol=SASL_SSL
sasl.mechanism=SCRAM-SHA-256
sasl.username={user}
sasl.password={password}
{librdkafka_ca}"
    )
}
