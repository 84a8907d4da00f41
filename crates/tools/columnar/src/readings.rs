//! Turns keys and values into JSON objects that match the columns, with one plan for each schema.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use quipu_decode::{DecodeError, Decoder, Encoded, Expected, SchemaId};

use crate::{
    description::{Description, Labels, Part},
    notation::Notation,
    object::{self, parser, syntax_error},
    plan::{Plan, Planner},
    schema::Schema,
};

/// Each plan takes memory, so a cache of this size is cleared.
const MAX_SCHEMAS: usize = 1000;

#[derive(Debug)]
struct Reading {
    /// The name of the message, for Protobuf.
    message: String,
    plan: Plan,
    expected: Expected,
    labels: Arc<Labels>,
}

/// A key or a value that is ready for the columns.
pub(crate) struct Object<'a> {
    /// Text that begins as a JSON object. The rest of its syntax need not be valid.
    pub(crate) json: Cow<'a, str>,
    pub(crate) labels: Option<Arc<Labels>>,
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
        let encoded = decoder.select(bytes)?;
        let Some(encoded) = encoded.filter(|it| part == Part::Value || it.id.is_some()) else {
            return Ok(None);
        };
        let Some(writer) = &encoded.writer else {
            let json = object::decode(part, &encoded, &Expected::Any, buffer)?;
            return Ok(Some(Object { json, labels: None }));
        };
        let (key, message) = ((part, encoded.id), writer.message());
        let mut readings = self.known.get(&key).into_iter().flatten();
        if !readings.any(|it| it.message == message) {
            self.prepare(part, &encoded, message)?;
        }
        let mut readings = self.known.get_mut(&key).into_iter().flatten();
        let Some(reading) = readings.find(|it| it.message == message) else {
            return Ok(None);
        };
        let mut json = object::decode(part, &encoded, &reading.expected, buffer)?;
        if !matches!(reading.plan, Plan::Keep) {
            let (mut changed, mut text) = (String::with_capacity(2 * json.len()), parser(&json));
            let applied = reading.plan.apply(&mut text, &self.notation, &mut changed);
            applied.and_then(|()| text.finish()).map_err(syntax_error)?;
            json = changed.into();
        }
        let labels = Some(Arc::clone(&reading.labels));
        Ok(Some(Object { json, labels }))
    }

    fn prepare(&mut self, part: Part, encoded: &Encoded<'_>, message: &str) -> Result<(), Unread> {
        // Bytes that only seem to name a schema must not add its columns.
        object::check_syntax(&object::decode(
            part,
            encoded,
            &Expected::Any,
            &mut Vec::new(),
        )?)?;
        let Some(description) = Description::of(part, encoded) else {
            return Ok(());
        };
        if self.follows {
            let mut followed = self.schema.clone();
            followed.follow(&description);
            if followed != self.schema {
                return Err(Unread::NeedsColumns(description));
            }
        }
        let Description { id, row, labels } = description;
        self.schema.lineage.learn(&row, id);
        let mut planner = Planner {
            lineage: &self.schema.lineage,
            notation: &self.notation,
            id,
            warnings: &mut self.warnings,
        };
        let (plan, expected) = planner.object(&row, &self.schema.fields, "", 0);
        if self.known.len() == MAX_SCHEMAS {
            self.known.clear();
        }
        self.known.entry((part, id)).or_default().push(Reading {
            message: message.to_owned(),
            plan,
            expected,
            labels: Arc::new(labels),
        });
        Ok(())
    }
}
