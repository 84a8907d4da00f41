//! Generates passwords and shows how clients use them.

use std::path::Path;

use data_encoding::HEXLOWER;
use quipu_auth::SecretString;

/// Returns 160 random bits in hexadecimal, which needs no quoting in any configuration format.
pub(crate) fn generate() -> SecretString {
    HEXLOWER.encode(&rand::random::<[u8; 20]>()).into()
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
