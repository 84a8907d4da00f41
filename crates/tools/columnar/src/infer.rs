//! Derives a schema from a sample of records.

use std::collections::HashMap;

use jiter::{Jiter, JiterResult, Peek};
use quipu_decode::{DecodeError, Decoder, Expected, SchemaId, Writer, outline::Outline};

use crate::{
    description::{Description, Part},
    envelope::Envelope,
    notation::Notation,
    object::{self, parser, syntax_error},
    rules::Rules,
    scalar,
    schema::{Scalar, Schema, Type},
    shape::{Members, Shape, Version},
};

/// Collects the types of the fields in a sample of values.
///
/// A writer's schema contributes the types that it declares. JSON values contribute those of their
/// other fields: integers widen to floats, and a scalar beside an array or an object becomes JSON
/// text. Of scalars that contradict each other, only some fit the column. The memory
/// grows with the number of different fields, so the caller must limit the sample.
#[derive(Debug, Default)]
pub struct Inference {
    members: Members,
    /// The schemas of the sample, in the order of their appearance.
    descriptions: Vec<(Part, Description)>,
    /// The position of each, with the name of the message for Protobuf. A schema outside of a
    /// registry has no id.
    positions: HashMap<(Part, Option<SchemaId>, String), usize>,
    buffer: Vec<u8>,
    texts: Texts,
    rules: Rules,
}

/// How the strings in JSON are read.
#[derive(Debug, Default)]
pub(crate) struct Texts {
    pub(crate) have_types: bool,
    pub(crate) notation: Notation,
}

impl Inference {
    /// With `reads_text`, JSON strings contribute the types of the values that they contain.
    pub fn new(reads_text: bool) -> Self {
        Self {
            texts: Texts {
                have_types: reads_text,
                ..Texts::default()
            },
            ..Self::default()
        }
    }

    /// Reads texts in this notation.
    #[must_use]
    pub fn with_notation(mut self, notation: &Notation) -> Self {
        self.texts.notation = notation.clone();
        self
    }

    /// Gives these fields no columns.
    #[must_use]
    pub fn omitting(mut self, paths: &[String]) -> Self {
        self.rules.omitted.extend(paths.iter().cloned());
        self
    }

    /// Adds a value to the sample.
    ///
    /// # Errors
    /// Returns an error if the value cannot be decoded. It then has no effect on the schema.
    pub fn observe(&mut self, decoder: &Decoder, value: &[u8]) -> Result<(), DecodeError> {
        self.observe_part(Part::Value, decoder, value)
    }

    /// Adds a key to the sample, if it names its schema and matches it.
    pub fn observe_key(&mut self, decoder: &Decoder, key: &[u8]) {
        // A number in big-endian bytes looks like a header too, so an error means nothing.
        let _ = self.observe_part(Part::Key, decoder, key);
    }

    fn observe_part(
        &mut self,
        part: Part,
        decoder: &Decoder,
        bytes: &[u8],
    ) -> Result<(), DecodeError> {
        let encoded = decoder.select(bytes)?;
        let Some(encoded) = encoded.filter(|it| part == Part::Value || it.id.is_some()) else {
            return Ok(());
        };
        let json = object::decode(part, &encoded, &Expected::Any, &mut self.buffer)?;
        object::check_syntax(&json)?;
        let (mut declared, mut json) = (&Outline::Any, &*json);
        if encoded.writer.is_none() {
            match Envelope::open(json) {
                Some(Envelope {
                    schema: Some(schema),
                    ..
                }) => {
                    self.rules.has_envelopes = true;
                    self.positions
                        .entry((part, None, schema.to_owned()))
                        .or_insert_with(|| {
                            self.descriptions
                                .push((part, Description::of_envelope(schema)));
                            self.descriptions.len() - 1
                        });
                    return Ok(());
                }
                Some(envelope) if self.rules.has_envelopes => json = envelope.payload,
                _ => {}
            }
        }
        if let Some(writer) = &encoded.writer {
            let name = (part, encoded.id, writer.message().to_owned());
            let at = *self.positions.entry(name).or_insert_with(|| {
                let description = Description::of(part, &encoded);
                self.descriptions.extend(description.map(|it| (part, it)));
                self.descriptions.len() - 1
            });
            if part == Part::Key || !matches!(writer, Writer::Json(_)) {
                return Ok(());
            }
            declared = &self.descriptions[at].1.row;
        }
        observe_object(
            &mut self.members,
            &mut parser(json),
            0,
            &self.texts,
            declared,
        )
        .map_err(syntax_error)
    }

    /// Returns a schema with a column for each field of the sample, within the limits of a schema.
    pub fn finish(self) -> Schema {
        self.finish_with_absent().0
    }

    /// Also returns the omitted fields that the sample has under none of their names.
    pub fn finish_with_absent(mut self) -> (Schema, Vec<String>) {
        let mut absent = Vec::from_iter(self.rules.omitted.iter().cloned());
        self.descriptions.sort_by_key(|it| it.0 == Part::Key);
        let mut oldest_first: Vec<_> = self.descriptions.iter().map(|it| &it.1).collect();
        oldest_first.sort_by_key(|it| it.id.map(SchemaId::get));
        let mut schema = Schema {
            rules: self.rules,
            ..Schema::default()
        };
        for description in &oldest_first {
            schema.learn(description);
        }
        for (_, description) in &self.descriptions {
            let version = Version {
                lineage: &schema.lineage,
                id: description.id,
            };
            for record in description.row.records() {
                self.members.describe(record, version, 0);
            }
        }
        schema.fields = self.members.into_columns();
        for (_, description) in &self.descriptions {
            schema.follow_writer(description);
        }
        absent.retain(|path| {
            let mut alone = Schema::default();
            alone.rules.omitted.insert(path.clone());
            oldest_first.iter().for_each(|it| alone.learn(it));
            !alone.rules.omitted.iter().any(|it| schema.may_have(it))
        });
        schema.drop_omitted();
        (schema, absent)
    }
}

/// Returns the column for one JSON value.
pub(crate) fn type_of_value(json: &str, depth: usize, texts: &Texts) -> JiterResult<Type> {
    let (mut shape, mut json) = (Shape::default(), parser(json));
    let peek = json.peek()?;
    observe_value(&mut shape, &mut json, peek, depth, texts, &Outline::Any)?;
    Ok(shape.into_type())
}

fn observe_object(
    members: &mut Members,
    json: &mut Jiter<'_>,
    depth: usize,
    texts: &Texts,
    declared: &Outline,
) -> JiterResult<()> {
    let mut key = json.next_object()?;
    while let Some(name) = key {
        let mut fields = declared.records().flat_map(|it| &it.fields);
        let declared = fields
            .find(|it| it.name == name)
            .map_or(&Outline::Any, |it| &it.outline);
        let shape = members.entry(name);
        let peek = json.peek()?;
        match shape {
            Some(shape) => observe_value(shape, json, peek, depth, texts, declared)?,
            None => json.known_skip(peek)?,
        }
        key = json.next_key()?;
    }
    Ok(())
}

fn observe_value(
    shape: &mut Shape,
    json: &mut Jiter<'_>,
    peek: Peek,
    depth: usize,
    texts: &Texts,
    declared: &Outline,
) -> JiterResult<()> {
    let is_open = match (peek, declared.single()) {
        (_, Some(Outline::Any)) => true,
        (Peek::String, Some(Outline::Text)) => texts.have_types,
        (Peek::Object, _) => declared.records().next().is_some(),
        (Peek::Array, _) => declared.item().is_some(),
        _ => false,
    };
    match peek {
        _ if !is_open => {}
        Peek::Null => {}
        Peek::True | Peek::False => shape.add_scalar(Scalar::Boolean),
        _ if texts.notation.is_null_marker(json, peek) => shape.add_null_marker(),
        Peek::String if texts.have_types => {
            shape.add_text(scalar::type_of(json.known_str()?));
            return Ok(());
        }
        Peek::String => shape.add_scalar(Scalar::String),
        Peek::Object => {
            if let Some(members) = shape.add_object(depth) {
                return observe_object(members, json, depth + 1, texts, declared);
            }
        }
        Peek::Array => {
            if let Some(item) = shape.add_list(depth) {
                let mut next = json.known_array()?;
                while let Some(peek) = next {
                    let declared = declared.item().unwrap_or(&Outline::Any);
                    observe_value(item, json, peek, depth + 1, texts, declared)?;
                    next = json.array_step()?;
                }
                return Ok(());
            }
        }
        _ => {
            let number = json.known_number_bytes(peek)?;
            shape.add_scalar(scalar::type_of_number(number).unwrap_or(Scalar::Json));
            return Ok(());
        }
    }
    json.known_skip(peek)
}
