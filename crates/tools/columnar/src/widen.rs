//! Adds and widens columns until they hold the values of a record.

use std::sync::Arc;

use jiter::{JiterResult, Peek};

use crate::{
    column::Column,
    infer::{Texts, type_of_value},
    names::path_of,
    notation::Notation,
    object::{next_text, parser},
    readings::Declared,
    room::Room,
    rules::Rules,
    scalar,
    schema::{Fields, Scalar, Schema, Type},
};

/// Protobuf's bytes of the fields that a writer's schema lacks. They are no field themselves.
const UNKNOWN_FIELDS: &str = "_unknown_fields";
/// How the decoders write bytes that are no text, for a column of text.
const BYTES_PREFIX: &str = r#"{"base64":"#;

/// The JSON object of a key or a value.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) json: String,
    pub(crate) declared: Option<Arc<Declared>>,
}

/// No type holds both a value and those of its column.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the field {field:?} has {found}, which its column of the type {column} does not hold")]
pub struct Conflict {
    /// The path of the field.
    pub field: String,
    found: &'static str,
    column: String,
}

impl Schema {
    pub(crate) fn widened(
        &self,
        sample: &Sample,
        notation: &Notation,
        reads_text: bool,
    ) -> Result<Self, Conflict> {
        let mut schema = self.clone();
        let mut walk = Walk {
            rules: &self.rules,
            declared: sample.declared.as_deref(),
            texts: Texts {
                have_types: reads_text,
                notation: notation.clone(),
            },
            room: self.room(),
            conflict: None,
        };
        let walked = walk.object(&mut schema.fields, &sample.json, "", 0);
        debug_assert!(walked.is_ok(), "the syntax of a sample is checked");
        walk.conflict.map_or(Ok(schema), Err)
    }
}

struct Walk<'a> {
    rules: &'a Rules,
    declared: Option<&'a Declared>,
    texts: Texts,
    room: Room,
    conflict: Option<Conflict>,
}

impl Walk<'_> {
    fn object(
        &mut self,
        columns: &mut Fields,
        text: &str,
        parent: &str,
        depth: usize,
    ) -> JiterResult<()> {
        let mut json = parser(text);
        let mut next = json.next_object()?;
        while let Some(name) = next.map(str::to_owned) {
            let (path, value) = (path_of(parent, &name), next_text(&mut json)?);
            let is_field = self.declared.is_none() || name != UNKNOWN_FIELDS;
            if is_field
                && !self.rules.fixes(&path)
                && let Some(at) = self.room.position(columns, &name)
            {
                let earlier = self.conflict.take();
                self.value(&mut columns[at].1, value, &path, depth)?;
                let is_pinned = self.rules.pinned.contains(&path);
                self.conflict = earlier.or(self.conflict.take().filter(|_| !is_pinned));
            }
            next = json.next_key()?;
        }
        Ok(())
    }

    fn value(
        &mut self,
        column: &mut Type,
        text: &str,
        path: &str,
        depth: usize,
    ) -> JiterResult<()> {
        let mut json = parser(text);
        let peek = json.peek()?;
        if peek == Peek::Null || self.texts.notation.is_null_marker(&json, peek) {
            return Ok(());
        }
        if *column == Type::Scalar(Scalar::Null) {
            *column = self
                .room
                .admit(type_of_value(text, depth, &self.texts)?, path, self.rules);
        }
        match (&mut *column, peek) {
            (Type::Struct(columns), Peek::Object) => {
                return self.object(columns, text, path, depth + 1);
            }
            (Type::List(item), Peek::Array) => {
                let mut next = json.known_array()?;
                while next.is_some() {
                    self.value(item, next_text(&mut json)?, path, depth + 1)?;
                    next = json.array_step()?;
                }
                return Ok(());
            }
            (Type::Scalar(known @ (Scalar::String | Scalar::Bytes)), Peek::Object)
                if self.declared.is_some() && text.starts_with(BYTES_PREFIX) =>
            {
                *known = Scalar::Bytes;
                return Ok(());
            }
            (Type::Scalar(known), _) => {
                let takes =
                    |it: &Scalar| Column::new(&Type::Scalar(*it)).takes(text, &self.texts.notation);
                if let Some(wider) = candidates(*known, text).into_iter().flatten().find(takes) {
                    *known = wider;
                    return Ok(());
                }
                // A declared time can be infinite, and no other type would be right for its field.
                let is_time = matches!(known, Scalar::Timestamp | Scalar::Date);
                if is_time && self.declared.is_some_and(|it| it.times.contains(path)) {
                    return Ok(());
                }
            }
            _ => {}
        }
        self.conflict.get_or_insert_with(|| Conflict {
            field: path.to_owned(),
            found: match peek {
                Peek::String => "a text",
                Peek::True | Peek::False => "a Boolean",
                Peek::Array => "an array",
                Peek::Object => "an object",
                _ => "a number",
            },
            column: column.to_string(),
        });
        Ok(())
    }
}

/// Returns the types that a column can get for a value, from the narrowest one.
fn candidates(known: Scalar, text: &str) -> [Option<Scalar>; 3] {
    let next = match known {
        Scalar::Integer => Some(Scalar::Float),
        Scalar::Date if text.starts_with('"') => Some(Scalar::Timestamp),
        _ => None,
    };
    let digits = scalar::number_in(text.trim_matches('"')).and_then(scalar::decimal_for);
    let decimal = digits.and_then(|(precision, scale)| match known {
        Scalar::Decimal { .. } => known.wider(Scalar::Decimal { precision, scale }),
        _ => known.wider(Scalar::largest_decimal(scale)),
    });
    [Some(known), next, decimal]
}
