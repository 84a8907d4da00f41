//! A record as the fields of a form.

use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_client::StoredRecord;
use quipu_model::shell_word as word;
use quipu_notation::record_json::ParsedRecord;
use serde_json::{Value, json};

use crate::{
    error::{Error, Result},
    params::Params,
    records::{self, Encoded, Part, SchemaChoice},
    visit::Visit,
};

/// The confirmation repeats the form, with up to three bytes for each one.
const MAX_EDITED_BYTES: usize = 256 << 10;

/// The texts of the fields. Headers are lines of the form `name: value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordForm {
    pub(crate) key: String,
    /// `None` for a tombstone.
    pub(crate) value: Option<String>,
    pub(crate) headers: String,
    pub(crate) partition: Option<u32>,
}

impl RecordForm {
    pub(crate) fn read(form: &Params) -> Result<Self> {
        // Browsers send each line break of a text area as two characters.
        let text = |name| form.get(name).unwrap_or("").replace("\r\n", "\n");
        Ok(Self {
            key: text("key"),
            value: (!form.flag("tombstone")?).then(|| text("value")),
            headers: text("headers"),
            partition: form.parse("partition")?,
        })
    }

    /// Returns `None` if the form would change the record, as it would one with binary parts.
    pub(crate) fn of(record: &StoredRecord, partition: u32) -> Option<Self> {
        let text = |bytes: &[u8], allowed: &str| {
            let is_hidden = |it: char| it.is_control() && !allowed.contains(it);
            let text = str::from_utf8(bytes)
                .ok()
                .filter(|it| !it.contains(is_hidden));
            text.map(str::to_owned)
        };
        let mut headers = String::new();
        for it in &record.headers {
            // Encoding names the schema again.
            if ![Part::Key, Part::Value]
                .iter()
                .any(|part| it.key == part.header())
            {
                let name = text(&it.key, "").filter(|it| !it.contains(':') && it.trim() == it)?;
                headers += &format!("{name}: {}\n", text(it.value.as_deref()?, "\t")?);
            }
        }
        let key = match &record.key {
            Some(key) => text(key, "").filter(|it| !it.is_empty())?,
            None => String::new(),
        };
        let value = match &record.value {
            Some(value) => Some(text(value, "\t\n")?),
            None => None,
        };
        let bytes = key.len() + headers.len() + value.as_ref().map_or(0, String::len);
        let partition = Some(partition);
        (bytes <= MAX_EDITED_BYTES).then_some(Self {
            key,
            value,
            headers,
            partition,
        })
    }

    fn parse(&self) -> Result<ParsedRecord> {
        let lines = (1..)
            .zip(self.headers.lines())
            .filter(|it| !it.1.trim().is_empty());
        let headers = lines.map(|(number, line): (u32, &str)| {
            let (name, value) = line.split_once(':').ok_or_else(|| {
                Error::invalid(format_args!(
                    "line {number} of the headers is invalid: write name: value"
                ))
            })?;
            let value = value.strip_prefix(' ').unwrap_or(value);
            Ok((name.trim().to_owned(), Some(value.into())))
        });
        Ok(ParsedRecord {
            partition: self.partition,
            timestamp: None,
            key: Some(self.key.clone().into_bytes()).filter(|it| !it.is_empty()),
            value: self.value.clone().map(String::into_bytes),
            headers: headers.collect::<Result<_>>()?,
        })
    }
}

/// The record of a form as it will be stored.
#[derive(Debug)]
pub(crate) struct NewRecord {
    pub(crate) record: ParsedRecord,
    /// What has happened to each part that the record has.
    pub(crate) parts: Vec<(Part, Encoded)>,
    /// The JSON of the value and the options, if `quipu produce --encode` gives the same bytes.
    by_command: Option<(String, String)>,
}

impl NewRecord {
    /// Encodes with the topic's schemas, unless the form has `as_typed`.
    pub(crate) async fn new(visit: &Visit, topic: &str, form: &Params) -> Result<Self> {
        let typed = RecordForm::read(form)?;
        let mut records = [typed.parse()?];
        let has = [records[0].key.is_some(), records[0].value.is_some()];
        let (mut parts, mut by_command) = (Vec::new(), None);
        let encodes = !form.flag("as_typed")?;
        for (part, _) in [Part::Key, Part::Value]
            .into_iter()
            .zip(has)
            .filter(|it| encodes && it.1)
        {
            let choice = SchemaChoice::new(form, part)?;
            let encoded = records::encode(visit, topic, (part, &choice), &mut records).await?;
            if let (Part::Value, Encoded::With(_), None) = (part, &encoded, form.get("schema_id")) {
                let subject = form
                    .get("subject")
                    .map(|it| format!(" --subject {}", word(it)));
                let message = choice
                    .message
                    .map(|it| format!(" --protobuf-message {}", word(&it)));
                let options = subject.unwrap_or_default() + &message.unwrap_or_default();
                by_command = typed.value.clone().zip(Some(format!(" --encode{options}")));
            }
            parts.push((part, encoded));
        }
        let [record] = records;
        Ok(Self {
            record,
            parts,
            by_command,
        })
    }

    /// Returns the shell command that stores the same record.
    pub(crate) fn command(&self, topic: &str) -> String {
        let (record, mut line) = (&self.record, json!({}));
        let (value, options) = match &self.by_command {
            Some((json, options)) => (Some(json.as_bytes()), options.as_str()),
            None => (record.value.as_deref(), ""),
        };
        put(&mut line, "key", record.key.as_deref());
        put(&mut line, "value", value);
        let partition = record
            .partition
            .map(|it| format!(" --partition {it}"))
            .unwrap_or_default();
        if !record.headers.is_empty() {
            let headers = record.headers.iter().map(|(key, value)| {
                let mut header = json!({ "key": key });
                put(&mut header, "value", value.as_deref());
                header
            });
            line["headers"] = headers.collect();
        }
        let (line, topic) = (word(&line.to_string()).to_string(), word(topic));
        format!("printf '%s\\n' {line} | quipu produce {topic} --format json{partition}{options}")
    }
}

fn put(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(|bytes| (bytes, str::from_utf8(bytes))) {
        None => object[name] = Value::Null,
        Some((_, Ok(text))) if !text.starts_with('\0') => object[name] = json!(text),
        Some((bytes, _)) => object[format!("{name}_base64")] = json!(BASE64_STANDARD.encode(bytes)),
    }
}
