//! Turns keys and values into JSON objects that match the columns, with one plan for each schema.

use std::{
    borrow::Cow,
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use quipu_decode::{DecodeError, Decoder, Expected, SchemaId};

use crate::{
    description::{Description, Labels, Part},
    envelope::Envelope,
    notation::Notation,
    object::{self, parser, syntax_error},
    plan::{Plan, Planner},
    schema::Schema,
};

/// Each plan takes memory, so a cache of this size is cleared.
const MAX_SCHEMAS: usize = 1000;

#[derive(Debug)]
struct Reading {
    /// The name of the message for Protobuf, and the schema of an [`Envelope`].
    message: String,
    plan: Plan,
    expected: Expected,
    declared: Arc<Declared>,
}

/// What a writer's schema adds to the JSON of its records.
#[derive(Debug)]
pub(crate) struct Declared {
    pub(crate) labels: Labels,
    /// The paths of the fields that are times.
    pub(crate) times: BTreeSet<String>,
}

/// A key or a value that is ready for the columns.
pub(crate) struct Object<'a> {
    /// Text that begins as a JSON object. The rest of its syntax need not be valid.
    pub(crate) json: Cow<'a, str>,
    pub(crate) declared: Option<Arc<Declared>>,
}

pub(crate) enum Unread {
    Invalid(DecodeError),
    NeedsColumns(Description),
}

impl From<DecodeError> for Unread {
    fn from(error: DecodeError) -> Self {
        Self::Invalid(error)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Readings {
    pub(crate) schema: Schema,
    pub(crate) notation: Notation,
    /// Whether a schema that needs columns is reported, instead of being read without them.
    pub(crate) follows: bool,
    pub(crate) warnings: Vec<String>,
    known: HashMap<(Part, Option<SchemaId>), Vec<Reading>>,
}

impl Readings {
    /// Returns `None` for [`Decoder::Raw`], and for a key that names no schema.
    pub(crate) fn read<'a>(
        &mut self,
        part: Part,
        decoder: &'a Decoder,
        bytes: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<Object<'a>>, Unread> {
        let mut object = self.decode(part, decoder, bytes, buffer)?;
        if let Some(object) = object
            .as_mut()
            .filter(|_| !self.schema.rules.omitted.is_empty())
        {
            let (mut kept, mut text) = (
                String::with_capacity(object.json.len()),
                parser(&object.json),
            );
            let filtered = self.schema.rules.filter(&mut text, "", &mut kept);
            filtered
                .and_then(|()| text.finish())
                .map_err(syntax_error)?;
            object.json = kept.into();
        }
        Ok(object)
    }

    fn decode<'a>(
        &mut self,
        part: Part,
        decoder: &'a Decoder,
        bytes: &'a [u8],
        buffer: &'a mut Vec<u8>,
    ) -> Result<Option<Object<'a>>, Unread> {
        let encoded = decoder.select(bytes)?;
        let Some(encoded) = encoded.filter(|it| part == Part::Value || it.id.is_some()) else {
            return Ok(None);
        };
        let Some(writer) = &encoded.writer else {
            let json = object::decode(part, &encoded, &Expected::Any, buffer)?;
            return self.open(json);
        };
        let (key, message) = ((part, encoded.id), writer.message());
        if self.reading(key, message).is_none() {
            // Bytes that only seem to name a schema must not add its columns.
            object::check_syntax(&object::decode(
                part,
                &encoded,
                &Expected::Any,
                &mut Vec::new(),
            )?)?;
            if let Some(description) = Description::of(part, &encoded) {
                self.prepare(part, description, message)?;
            }
        }
        let Some(reading) = self.reading(key, message) else {
            return Ok(None);
        };
        let json = object::decode(part, &encoded, &reading.expected, buffer)?;
        Ok(Some(reading.apply(json)?))
    }

    /// Takes plain JSON out of its envelope, if it has one.
    fn open<'a>(&mut self, json: Cow<'a, str>) -> Result<Option<Object<'a>>, Unread> {
        let envelope = self
            .schema
            .rules
            .has_envelopes
            .then(|| Envelope::open(&json));
        let Some(Envelope { schema, payload }) = envelope.flatten() else {
            return Ok(Some(Object {
                json,
                declared: None,
            }));
        };
        let (key, payload) = ((Part::Value, None), payload.to_owned().into());
        let Some(schema) = schema else {
            return Ok(Some(Object {
                json: payload,
                declared: None,
            }));
        };
        if self.reading(key, schema).is_none() {
            self.prepare(Part::Value, Description::of_envelope(schema), schema)?;
        }
        Ok(self
            .reading(key, schema)
            .map(|it| it.apply(payload))
            .transpose()?)
    }

    fn reading(&mut self, key: (Part, Option<SchemaId>), message: &str) -> Option<&mut Reading> {
        self.known
            .get_mut(&key)?
            .iter_mut()
            .find(|it| it.message == message)
    }

    fn prepare(
        &mut self,
        part: Part,
        description: Description,
        message: &str,
    ) -> Result<(), Unread> {
        if self.follows {
            let mut followed = self.schema.clone();
            followed.follow_writer(&description);
            if followed != self.schema {
                return Err(Unread::NeedsColumns(description));
            }
        }
        self.schema.learn(&description);
        let Description { id, row, labels } = description;
        let mut planner = Planner {
            schema: &self.schema,
            times: BTreeSet::new(),
            notation: &self.notation,
            id,
            warnings: &mut self.warnings,
        };
        let (plan, expected) = planner.object(&row, &self.schema.fields, "");
        let times = planner.times;
        if self.known.values().map(Vec::len).sum::<usize>() >= MAX_SCHEMAS {
            self.known.clear();
        }
        self.known.entry((part, id)).or_default().push(Reading {
            message: message.to_owned(),
            plan,
            expected,
            declared: Arc::new(Declared { labels, times }),
        });
        Ok(())
    }
}

impl Reading {
    fn apply<'a>(&mut self, mut json: Cow<'a, str>) -> Result<Object<'a>, DecodeError> {
        if !matches!(self.plan, Plan::Keep) {
            let (mut changed, mut text) = (String::with_capacity(2 * json.len()), parser(&json));
            let applied = self.plan.apply(&mut text, &mut changed);
            applied.and_then(|()| text.finish()).map_err(syntax_error)?;
            json = changed.into();
        }
        let declared = Some(Arc::clone(&self.declared));
        Ok(Object { json, declared })
    }
}
