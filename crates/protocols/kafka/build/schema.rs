//! Parses the descriptions of messages in `messages/`.
//!
//! A file describes a request and its response:
//!
//! ```text
//! api Heartbeat 12                          name and key of the API
//! versions 0-4, flexible 4+                 versions; the first one with tagged fields
//!
//! request
//!     group_id       string                 a field: name, type and attributes,
//!     instance_id    string? = null  3+     in columns that two spaces or more separate
//!     topics         [Topic]                an array of a struct, whose fields follow, indented
//!         name       string?2+       tag 0  null is allowed from version 2; a tagged field
//! ```
//!
//! A field exists in all versions of the enclosing field, unless it has its own versions (`3`,
//! `3+`, `3-5`). `struct NAME` starts a struct that several fields of the preceding message use.
//! `header NAME` starts a message without an API. `inflexible` marks a field that keeps the
//! encoding of the first versions.

use std::iter::Peekable;

use anyhow::{Context, Result, bail, ensure};

/// The number of spaces for each level of indentation.
const INDENT: usize = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Request,
    Response,
    Header,
}

pub(crate) struct Message {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) api_key: Option<i16>,
    pub(crate) versions: Versions,
    /// The versions with tagged fields and compact lengths. `None` if no version has them.
    pub(crate) flexible: Option<Versions>,
    pub(crate) fields: Vec<Field>,
    /// Structs that several fields use.
    pub(crate) structs: Vec<Struct>,
}

pub(crate) struct Struct {
    pub(crate) name: String,
    pub(crate) fields: Vec<Field>,
}

pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) kind: Type,
    pub(crate) versions: Versions,
    /// The versions in which the field can be null.
    pub(crate) nullable: Option<Versions>,
    pub(crate) tag: Option<u32>,
    pub(crate) inflexible: bool,
    pub(crate) default: Option<String>,
    /// The fields of the struct, if the struct is defined at this field.
    pub(crate) fields: Vec<Self>,
}

pub(crate) enum Type {
    /// A number or a boolean. The name of its Rust type is also the name of its methods in `Reader`
    /// and `Writer`.
    Primitive(&'static str),
    Uuid,
    Text,
    Bytes,
    Array(Box<Type>),
    Struct(String),
}

impl Type {
    fn parse(text: &str) -> Self {
        if let Some(element) = text.strip_prefix('[').and_then(|t| t.strip_suffix(']')) {
            return Self::Array(Box::new(Self::parse(element)));
        }
        match text {
            "bool" => Self::Primitive("bool"),
            "int8" => Self::Primitive("i8"),
            "int16" => Self::Primitive("i16"),
            "int32" => Self::Primitive("i32"),
            "int64" => Self::Primitive("i64"),
            "float64" => Self::Primitive("f64"),
            "uuid" => Self::Uuid,
            "string" => Self::Text,
            "bytes" => Self::Bytes,
            name => Self::Struct(name.to_owned()),
        }
    }
}

/// An inclusive range of versions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Versions {
    pub(crate) first: i16,
    pub(crate) last: i16,
}

impl Versions {
    /// Parses `3`, `3-5` or `3+`. The last form ends with the last version of `all`.
    fn parse(text: &str, all: Self) -> Result<Self> {
        let number = |text: &str| text.parse().with_context(|| format!("version {text:?}"));
        let (first, last) = match (text.strip_suffix('+'), text.split_once('-')) {
            (Some(first), _) => (number(first)?, all.last),
            (None, Some((first, last))) => (number(first)?, number(last)?),
            (None, None) => (number(text)?, number(text)?),
        };
        let versions = Self { first, last };
        ensure!(
            all.first <= first && first <= last && last <= all.last,
            "versions {text} are outside {}-{}",
            all.first,
            all.last
        );
        Ok(versions)
    }
}

/// The properties that the messages of a file share.
struct ApiInfo {
    name: String,
    api_key: Option<i16>,
    versions: Versions,
    flexible: Option<Versions>,
}

impl ApiInfo {
    /// Parses the line after a name, such as `versions 0-4, flexible 4+`.
    fn read(name: &str, api_key: Option<i16>, lines: &mut Lines) -> Result<Self> {
        let line = lines.next().context("the versions are missing")?;
        let text = line.strip_prefix("versions ").context("no versions")?;
        let any = Versions {
            first: 0,
            last: i16::MAX,
        };
        let (versions, flexible) = match text.split_once(", flexible ") {
            Some((versions, flexible)) => (versions, Some(flexible)),
            None => (text, None),
        };
        let versions = Versions::parse(versions, any)?;
        let flexible = flexible.map(|text| Versions::parse(text, versions));
        Ok(Self {
            name: name.to_owned(),
            api_key,
            versions,
            flexible: flexible.transpose()?,
        })
    }

    fn message(&self, suffix: &str, kind: Kind, lines: &mut Lines) -> Result<Message> {
        Ok(Message {
            name: format!("{}{suffix}", self.name),
            kind,
            api_key: self.api_key,
            versions: self.versions,
            flexible: self.flexible,
            fields: read_fields(lines, 1, self.versions)?,
            structs: Vec::new(),
        })
    }
}

type Lines<'a> = Peekable<Box<dyn Iterator<Item = &'a str> + 'a>>;

/// Parses the messages of a file.
pub(crate) fn read(text: &str) -> Result<Vec<Message>> {
    let lines: Box<dyn Iterator<Item = &str>> = Box::new(text.lines().filter(|l| !l.is_empty()));
    let mut lines = lines.peekable();
    let mut api_info = None;
    let mut messages: Vec<Message> = Vec::new();
    while let Some(line) = lines.next() {
        let words: Vec<&str> = line.split(' ').collect();
        match (&words[..], &api_info) {
            (["api", name, key], _) => {
                api_info = Some(ApiInfo::read(name, Some(key.parse()?), &mut lines)?);
            }
            (["request"], Some(api_info)) => {
                messages.push(api_info.message("Request", Kind::Request, &mut lines)?);
            }
            (["response"], Some(api_info)) => {
                messages.push(api_info.message("Response", Kind::Response, &mut lines)?);
            }
            (["header", name], _) => {
                let api_info = ApiInfo::read(name, None, &mut lines)?;
                messages.push(api_info.message("", Kind::Header, &mut lines)?);
            }
            (["struct", name], _) => {
                let message = messages
                    .last_mut()
                    .context("a struct must follow a message")?;
                message.structs.push(Struct {
                    name: (*name).to_owned(),
                    fields: read_fields(&mut lines, 1, message.versions)?,
                });
            }
            _ => bail!("unexpected line {line:?}"),
        }
    }
    Ok(messages)
}

/// Parses fields until a line has a lower indentation than `level`.
fn read_fields(lines: &mut Lines, level: usize, versions: Versions) -> Result<Vec<Field>> {
    let mut fields = Vec::new();
    let indent = |line: &str| line.len() - line.trim_start().len();
    while let Some(line) = lines.next_if(|line| indent(line) >= level * INDENT) {
        ensure!(
            indent(line) == level * INDENT,
            "wrong indentation: {line:?}"
        );
        let mut field = read_field(line.trim_start(), versions).context(line.to_owned())?;
        field.fields = read_fields(lines, level + 1, field.versions)?;
        fields.push(field);
    }
    Ok(fields)
}

fn read_field(line: &str, outer: Versions) -> Result<Field> {
    let mut columns = line.split("  ").map(str::trim).filter(|c| !c.is_empty());
    let name = columns.next().context("no name")?.to_owned();
    let kind = columns.next().context("no type")?;
    let (kind, default) = match kind.split_once(" = ") {
        Some((kind, default)) => (kind, Some(default.to_owned())),
        None => (kind, None),
    };
    let (mut versions, mut tag, mut inflexible) = (outer, None, false);
    for word in columns.next().into_iter().flat_map(|c| c.split(", ")) {
        match word.strip_prefix("tag ") {
            Some(number) => tag = Some(number.parse()?),
            None if word == "inflexible" => inflexible = true,
            None => versions = Versions::parse(word, outer)?,
        }
    }
    let (kind, nullable) = match kind.split_once('?') {
        None => (kind, None),
        Some((kind, "")) => (kind, Some(versions)),
        Some((kind, text)) => (kind, Some(Versions::parse(text, versions)?)),
    };
    Ok(Field {
        name,
        kind: Type::parse(kind),
        versions,
        nullable,
        tag,
        inflexible,
        default,
        fields: Vec::new(),
    })
}
