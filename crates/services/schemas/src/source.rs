//! A schema with the texts of its references, so that a parser needs no registry.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use quipu_proto::{
    internal::v1::{StoredReference, StoredSchema},
    v1::{SchemaReference, SchemaVersion},
};
use quipu_schema::{Format, InvalidSchema, MAX_REFERENCES, MAX_SCHEMA_BYTES, Referenced, Schema};

use crate::{
    entries::MAX_SUBJECT_BYTES,
    error::{Result, SchemaCode, SchemaError},
    registry::Registry,
};

#[derive(Clone, Debug)]
pub(crate) struct Source {
    format: Format,
    text: Bytes,
    references: Vec<StoredReference>,
    /// The name and the text of all direct and indirect references, each after those that it uses.
    closure: Vec<(String, Bytes)>,
}

/// A schema of a client, without an id.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) schema: StoredSchema,
    /// Why it cannot be a new version. Other registries accept such schemas, so imports have them.
    pub(crate) flaw: Option<InvalidSchema>,
}

fn invalid(message: String) -> SchemaError {
    SchemaCode::InvalidSchema.error(message)
}

fn format_of(name: &str) -> Result<Format> {
    let format = Format::from_name(name).or(name.is_empty().then_some(Format::Avro));
    format.ok_or_else(|| {
        invalid(format!(
            "the schema type \"{name:.64}\" is unknown: use AVRO, JSON or PROTOBUF"
        ))
    })
}

fn check_size(bytes: usize) -> Result<()> {
    match bytes <= MAX_SCHEMA_BYTES {
        true => Ok(()),
        false => Err(SchemaCode::TooLarge.error(format!(
            "the schema has {bytes} bytes, but at most {MAX_SCHEMA_BYTES} are allowed: move parts of it into references"
        ))),
    }
}

fn check_count(references: usize) -> Result<()> {
    match references <= MAX_REFERENCES {
        true => Ok(()),
        false => Err(invalid(format!(
            "the schema has more than {MAX_REFERENCES} direct and indirect references: merge some of them"
        ))),
    }
}

fn resolve(
    registry: &Registry,
    to: &SchemaReference,
    with_deleted: bool,
) -> Result<StoredReference> {
    let SchemaReference {
        name,
        subject,
        version,
    } = to;
    if name.len() > MAX_SUBJECT_BYTES {
        return Err(invalid(format!(
            "the reference \"{name:.64}\" has too long a name: use at most {MAX_SUBJECT_BYTES} bytes"
        )));
    }
    let found = registry
        .version(subject, *version, false)
        .or_else(|_| registry.version(subject, *version, with_deleted));
    let found = found.map_err(|error| {
        invalid(format!(
            "the reference {name:?} needs a schema that is registered first: {error}"
        ))
    })?;
    Ok(StoredReference {
        name: name.clone(),
        subject: subject.clone(),
        version: found.version,
        id: found.id,
    })
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).unwrap_or_default()
}

impl Source {
    pub(crate) fn of_request(
        registry: &Registry,
        given: &SchemaVersion,
        with_deleted: bool,
    ) -> Result<Self> {
        check_size(given.text.len())?;
        check_count(given.references.len())?;
        let references = given
            .references
            .iter()
            .map(|it| resolve(registry, it, with_deleted));
        let references = references.collect::<Result<Vec<_>>>()?;
        Self::new(
            registry,
            &given.format,
            given.text.clone().into(),
            &references,
        )
    }

    pub(crate) fn of_id(registry: &Registry, id: u32) -> Result<Self> {
        let stored = registry.schema(id)?;
        Self::new(
            registry,
            &stored.format,
            stored.text.clone(),
            &stored.references,
        )
    }

    fn new(
        registry: &Registry,
        format: &str,
        text: Bytes,
        references: &[StoredReference],
    ) -> Result<Self> {
        let mut source = Self {
            format: format_of(format)?,
            text,
            references: references.to_vec(),
            closure: Vec::new(),
        };
        source.collect(registry, references, &mut Vec::new())?;
        Ok(source)
    }

    fn collect<'a>(
        &mut self,
        registry: &'a Registry,
        references: &'a [StoredReference],
        seen: &mut Vec<(u32, &'a str)>,
    ) -> Result<()> {
        for to in references {
            if seen.contains(&(to.id, &to.name)) {
                continue;
            }
            seen.push((to.id, &to.name));
            check_count(seen.len())?;
            let schema = registry.schema(to.id)?;
            if schema.format != self.format.name() {
                return Err(invalid(format!(
                    "the reference {:?} has the type {}: refer only to schemas of the type {}",
                    to.name, schema.format, self.format
                )));
            }
            self.collect(registry, &schema.references, seen)?;
            self.closure.push((to.name.clone(), schema.text.clone()));
        }
        Ok(())
    }

    fn referenced(&self) -> Vec<Referenced<'_>> {
        self.closure
            .iter()
            .map(|(name, it)| Referenced {
                name,
                text: text(it),
            })
            .collect()
    }

    pub(crate) fn parse(&self) -> Result<Schema> {
        Ok(Schema::parse_lenient(
            self.format,
            text(&self.text),
            &self.referenced(),
        )?)
    }

    pub(crate) fn common_form(&self, normalize: bool) -> Result<String> {
        let (text, references) = (text(&self.text), self.referenced());
        Ok(Schema::common_form(
            self.format,
            text,
            &references,
            normalize,
        )?)
    }

    pub(crate) fn candidate(&self, normalize: bool) -> Result<Candidate> {
        let (parsed, flaw) = match Schema::parse(self.format, text(&self.text), &self.referenced())
        {
            Ok(parsed) => (parsed, None),
            Err(flaw) => (self.parse()?, Some(flaw)),
        };
        let stored = if normalize {
            parsed.normal_form()
        } else {
            parsed.text()
        };
        // The stored text must parse again, and can be longer than the given one.
        check_size(stored.len())?;
        if stored.is_empty() {
            return Err(invalid("the schema is empty: send its text".to_owned()));
        }
        let mut record_names = parsed.record_names();
        record_names.retain(|it| it.len() <= MAX_SUBJECT_BYTES);
        check_size(record_names.iter().map(String::len).sum())?;
        let fingerprint = self.fingerprint(&parsed);
        let schema = StoredSchema {
            id: 0,
            guid: fingerprint.slice(..16),
            fingerprint,
            format: self.format.name().to_owned(),
            text: stored.to_owned().into(),
            references: self.references.clone(),
            record_names,
        };
        Ok(Candidate { schema, flaw })
    }

    /// Fingerprints are stored, so their input must not change.
    fn fingerprint(&self, parsed: &Schema) -> Bytes {
        let mut digest = Context::new(&SHA256);
        let mut add = |bytes: &[u8]| {
            digest.update(&(bytes.len() as u64).to_be_bytes());
            digest.update(bytes);
        };
        add(self.format.name().as_bytes());
        add(parsed.normal_form().as_bytes());
        let mut references: Vec<_> = self.references.iter().collect();
        references.sort_by(|a, b| a.name.cmp(&b.name));
        for to in references {
            add(to.name.as_bytes());
            add(to.subject.as_bytes());
            add(&to.version.to_be_bytes());
            add(&to.id.to_be_bytes());
        }
        Bytes::copy_from_slice(digest.finish().as_ref())
    }
}
