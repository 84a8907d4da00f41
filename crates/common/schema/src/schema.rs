//! A parsed schema of any format.

use std::fmt;

use crate::{
    avro,
    input::{Checks, Forms, Input, Referenced, check_size},
    json,
    proof::{Incompatibility, Roles},
    protobuf, text,
};

/// The language of a schema.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Format {
    /// Apache Avro.
    #[default]
    Avro,
    /// JSON Schema, from draft 4 to 2020-12.
    Json,
    /// Protocol Buffers, with the syntax `proto2` or `proto3`.
    Protobuf,
}

impl Format {
    /// All formats.
    pub const ALL: [Self; 3] = [Self::Avro, Self::Json, Self::Protobuf];

    /// Returns the `schemaType` of the REST API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Avro => "AVRO",
            Self::Json => "JSON",
            Self::Protobuf => "PROTOBUF",
        }
    }

    /// Finds a format by its name, in any case.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|it| it.name().eq_ignore_ascii_case(name))
    }

    fn title(self) -> &'static str {
        match self {
            Self::Avro => "Avro",
            Self::Json => "JSON",
            Self::Protobuf => "Protobuf",
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The error for text that is not a schema, or that exceeds a limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {} schema: {problem}", format.title())]
pub struct InvalidSchema {
    format: Format,
    problem: String,
}

/// A schema with the types of its references.
#[derive(Debug)]
pub struct Schema {
    model: Model,
    forms: Forms,
}

#[derive(Debug)]
enum Model {
    Avro(avro::Model),
    Json(json::Model),
    Protobuf(protobuf::Model),
}

impl Schema {
    /// Parses a new schema. A Protobuf schema is source, or a `FileDescriptorProto` in Base64.
    /// `references` include the indirect ones, and each comes after those that it uses.
    ///
    /// # Errors
    /// Returns an error if the schema is invalid, uses an undefined type, or exceeds a limit.
    pub fn parse(
        format: Format,
        text: &str,
        references: &[Referenced<'_>],
    ) -> Result<Self, InvalidSchema> {
        Self::new(format, text, references, Checks::Strict)
    }

    /// Parses a schema that a registry has accepted. It can have invalid Avro names and defaults,
    /// invalid keywords of JSON Schema, and Protobuf imports that are missing but unused.
    ///
    /// # Errors
    /// Returns the other errors of [`parse`](Self::parse).
    pub fn parse_lenient(
        format: Format,
        text: &str,
        references: &[Referenced<'_>],
    ) -> Result<Self, InvalidSchema> {
        Self::new(format, text, references, Checks::Lenient)
    }

    fn new(
        format: Format,
        text: &str,
        references: &[Referenced<'_>],
        checks: Checks,
    ) -> Result<Self, InvalidSchema> {
        with_input(format, text, references, checks, |input| {
            let (model, forms) = match format {
                Format::Avro => avro::parse(input).map(|it| (Model::Avro(it.model), it.forms)),
                Format::Json => json::parse(input).map(|it| (Model::Json(it.model), it.forms)),
                Format::Protobuf => {
                    protobuf::parse(input).map(|it| (Model::Protobuf(it.model), it.forms))
                }
            }?;
            // A registry can store this form, and must be able to parse it again.
            check_size("its normal form", &forms.normal)?;
            Ok(Self { model, forms })
        })
    }

    /// Returns a text that is equal for the spellings that different clients give a schema.
    ///
    /// For Avro, it is a schema: it has the types of its references written out, and only the
    /// attributes that Java keeps. For Protobuf, oneofs count as the last fields, and `normalize`
    /// lets no order of fields count. JSON Schema has its normal form.
    ///
    /// # Errors
    /// Returns the errors of [`parse_lenient`](Self::parse_lenient).
    pub fn common_form(
        format: Format,
        text: &str,
        references: &[Referenced<'_>],
        normalize: bool,
    ) -> Result<String, InvalidSchema> {
        with_input(
            format,
            text,
            references,
            Checks::Lenient,
            |input| match format {
                Format::Avro => avro::resolve(input),
                Format::Json => Ok(json::parse(input)?.forms.normal),
                Format::Protobuf => protobuf::ordered_form(input, normalize),
            },
        )
    }

    /// Returns the language.
    pub fn format(&self) -> Format {
        match self.model {
            Model::Avro(_) => Format::Avro,
            Model::Json(_) => Format::Json,
            Model::Protobuf(_) => Format::Protobuf,
        }
    }

    /// Returns the text to store: JSON without white space, or Protobuf source.
    pub fn text(&self) -> &str {
        &self.forms.text
    }

    /// Returns the text that identifies the schema, together with its format and references.
    ///
    /// It does not depend on white space, comments, the order of keys and options, or the way in
    /// which names are qualified. It keeps defaults and documentation, and is a schema itself.
    pub fn normal_form(&self) -> &str {
        &self.forms.normal
    }

    /// Returns the `FileDescriptorProto` of a Protobuf schema in Base64.
    pub fn serialized(&self) -> Option<String> {
        match &self.model {
            Model::Protobuf(model) => Some(model.serialized()),
            Model::Avro(_) | Model::Json(_) => None,
        }
    }

    /// Returns the references of a Protobuf schema for a decoder: the name of each, and its
    /// `FileDescriptorProto` in Base64, without custom options.
    pub fn serialized_references(&self) -> Vec<(String, String)> {
        match &self.model {
            Model::Protobuf(model) => model.serialized_references(),
            Model::Avro(_) | Model::Json(_) => Vec::new(),
        }
    }

    /// Returns the names from which serializers derive subjects: the full names of the types that
    /// a value can have, or the title of a JSON schema.
    pub fn record_names(&self) -> Vec<String> {
        match &self.model {
            Model::Avro(model) => model.record_names(),
            Model::Json(model) => model.title.iter().cloned().collect(),
            Model::Protobuf(model) => model.record_names(),
        }
    }

    /// Returns the reasons why this schema cannot read all data of `writer`.
    pub(crate) fn read(&self, writer: &Self, roles: Roles) -> Vec<Incompatibility> {
        match (&self.model, &writer.model) {
            (Model::Avro(reader), Model::Avro(writer)) => avro::compare(reader, writer, roles),
            (Model::Json(reader), Model::Json(writer)) => json::compare(reader, writer, roles),
            (Model::Protobuf(reader), Model::Protobuf(writer)) => {
                protobuf::compare(reader, writer, roles)
            }
            _ => vec![Incompatibility {
                rule: "FORMAT_CHANGED",
                path: String::new(),
                message: roles.contrast("the format", &self.format(), &writer.format()),
            }],
        }
    }
}

fn with_input<T>(
    format: Format,
    text: &str,
    references: &[Referenced<'_>],
    checks: Checks,
    parse: impl FnOnce(&Input<'_>) -> Result<T, String>,
) -> Result<T, InvalidSchema> {
    let text = match format {
        Format::Avro | Format::Json => text::without_comments(text),
        Format::Protobuf => text.into(),
    };
    let parsed = Input::new(&text, references, checks).and_then(|input| parse(&input));
    parsed.map_err(|problem| InvalidSchema {
        format,
        problem: text::shorten(&problem),
    })
}
