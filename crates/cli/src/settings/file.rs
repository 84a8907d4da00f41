//! Reads the configuration file of a node.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use quipu_options::files;
use toml::{Table, Value};

use super::NodeSettings;

/// The contents of a configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileSettings {
    pub(crate) node_id: Option<u64>,
    pub(crate) node: NodeSettings,
}

impl FileSettings {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let name = || format!("configuration file {}", path.display());
        Self::parse(&files::read(path).context("--config")?).with_context(name)
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        // The parser's own message quotes the line, which can contain a secret.
        let mut table: Table = text.parse().map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().split('\n').count();
            anyhow!("line {line}: {}", error.message())
        })?;
        let node_id = table.remove("node_id").map(Value::try_into).transpose();
        let mut node = NodeSettings::default();
        let mut checked = Table::new();
        // The error of a whole table would not name the setting.
        for (key, value) in table {
            // Options have hyphens where settings have underscores.
            let name = key.replace('-', "_");
            let earlier = checked.insert(name.clone(), as_option(&name, value));
            anyhow::ensure!(earlier.is_none(), "{} is set twice", locate(text, &key));
            node = checked
                .clone()
                .try_into()
                .with_context(|| locate(text, &key))?;
        }
        Ok(Self {
            node_id: node_id.with_context(|| locate(text, "node_id"))?,
            node,
        })
    }
}

/// Converts a number of bytes, a list of addresses or one directory to the form of its option.
fn as_option(key: &str, value: Value) -> Value {
    match (key, &value) {
        ("memory" | "catch_up_rate" | "compaction_rate", Value::Integer(bytes)) => {
            bytes.to_string().into()
        }
        ("data_dir", Value::String(_)) => Value::Array(vec![value]),
        (
            "voters" | "join" | "kafka_listen" | "kafka_advertise" | "grpc_listen"
            | "advertised_grpc" | "listener_security" | "listener_certs",
            Value::Array(items),
        ) => {
            let texts: Option<Vec<_>> = items.iter().map(Value::as_str).collect();
            texts.map_or_else(|| value.clone(), |texts| texts.join(",").into())
        }
        _ => value,
    }
}

/// Returns the name of a setting, with its line unless it has an unusual form.
fn locate(text: &str, key: &str) -> String {
    let defines = |line: &str| line.split('=').next().is_some_and(|it| it.trim() == key);
    match text.lines().position(defines) {
        Some(index) => format!("line {}: {key}", index + 1),
        None => key.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::FileSettings;

    fn refusal(text: &str) -> String {
        format!("{:#}", FileSettings::parse(text).unwrap_err())
    }

    #[test]
    fn settings_take_their_natural_types() {
        let natural = "memory = 1024\r\nvoters = ['1@a:1', '2@b:1']\r\n";
        let texts = "memory = '1024'\nvoters = '1@a:1,2@b:1'";
        assert_eq!(
            FileSettings::parse(natural).unwrap(),
            FileSettings::parse(texts).unwrap()
        );
    }

    #[test]
    fn error_names_the_setting_and_its_line() {
        let error = refusal("rack = 'a'\n\ngrpc_listen = 9093");
        assert!(error.starts_with("line 3: grpc_listen: "), "{error}");
    }

    #[test]
    fn syntax_error_does_not_quote_a_secret() {
        let error = refusal("rack = 'a'\nsqs_access_key = 'id:hunter2");
        assert!(error.starts_with("line 2: "), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}
