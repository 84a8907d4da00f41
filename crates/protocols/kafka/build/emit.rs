//! Generates the code of a message.

use anyhow::{Context, Result, bail};

use crate::schema::{Field, Kind, Message, Struct, Type, Versions};

/// The requests that a mirror sends to its source.
const SENT_BY_MIRRORS: [&str; 15] = [
    "ApiVersions",
    "DescribeAcls",
    "DescribeClientQuotas",
    "DescribeConfigs",
    "DescribeGroups",
    "DescribeLogDirs",
    "DescribeShareGroupOffsets",
    "DescribeUserScramCredentials",
    "Fetch",
    "ListGroups",
    "ListOffsets",
    "Metadata",
    "OffsetFetch",
    "SaslAuthenticate",
    "SaslHandshake",
];

impl Type {
    fn rust(&self) -> String {
        match self {
            Self::Primitive(name) => (*name).to_owned(),
            Self::Uuid => "Uuid".to_owned(),
            Self::Text => "Text".to_owned(),
            Self::Bytes => "Bytes".to_owned(),
            Self::Array(element) => format!("Vec<{}>", element.rust()),
            Self::Struct(name) => name.clone(),
        }
    }

    /// Returns an expression that reads a value. Types that can be null in the protocol result in
    /// an `Option`.
    fn read(&self) -> String {
        match self {
            Self::Primitive(name) => format!("r.{name}()?"),
            Self::Uuid => "r.uuid()?".to_owned(),
            Self::Text => "r.text(flexible)?".to_owned(),
            Self::Bytes => "r.bytes(flexible)?".to_owned(),
            Self::Array(element) => {
                format!("r.array(flexible, |r| Ok({}))?", element.read_present())
            }
            Self::Struct(name) => format!("{name}::decode(r, version)?"),
        }
    }

    fn read_present(&self) -> String {
        match self {
            Self::Primitive(_) | Self::Uuid | Self::Struct(_) => self.read(),
            Self::Text | Self::Bytes | Self::Array(_) => format!("present({})?", self.read()),
        }
    }

    fn read_nullable(&self) -> String {
        match self {
            Self::Struct(_) => format!(
                "if r.is_present()? {{ Some({}) }} else {{ None }}",
                self.read()
            ),
            _ => self.read(),
        }
    }

    /// Returns statements that write a value. `value` is an expression for a reference to it.
    fn write(&self, value: &str) -> String {
        match self {
            Self::Primitive(name) => format!("w.{name}(*{value});"),
            Self::Uuid => format!("w.uuid({value});"),
            Self::Text => format!("w.text({value}, flexible);"),
            Self::Bytes => format!("w.bytes({value}, flexible);"),
            Self::Array(element) => format!(
                "w.count({value}.len(), flexible); for item in {value} {{ {} }}",
                element.write("item")
            ),
            Self::Struct(_) => format!("{value}.encode(w, version);"),
        }
    }

    fn write_nullable(&self, value: &str) -> String {
        let (before, null) = match self {
            Self::Struct(_) => ("w.i8(1);", "w.i8(-1);"),
            Self::Text => ("", "w.null_text(flexible);"),
            _ => ("", "w.null(flexible);"),
        };
        format!(
            "match {value} {{ Some(value) => {{ {before} {} }} None => {{ {null} }} }}",
            self.write("value")
        )
    }

    /// Returns an expression for a value that differs from the default. `n` is a counter that makes
    /// the values of all fields different.
    fn sample(&self) -> String {
        match self {
            Self::Primitive("bool") => "true".to_owned(),
            Self::Primitive(name) => format!("n.next() as {name}"),
            Self::Uuid => "[n.next(); 16]".to_owned(),
            Self::Text => "Text::from(format!(\"text {}\", n.next()))".to_owned(),
            Self::Bytes => "Bytes::from(vec![n.next(); 3])".to_owned(),
            Self::Array(element) => format!("vec![{0}, {0}]", element.sample()),
            Self::Struct(name) => format!("{name}::sample(n)"),
        }
    }

    fn default(&self, given: Option<&str>) -> Result<String> {
        let Some(given) = given else {
            return Ok("Default::default()".to_owned());
        };
        Ok(match self {
            Self::Text if given == "null" => "None".to_owned(),
            Self::Text => format!("Text::from({given:?})"),
            Self::Primitive("bool") => given.parse::<bool>()?.to_string(),
            Self::Primitive(name) => format!("{given} as {name}"),
            _ if given == "null" => "Default::default()".to_owned(),
            _ => bail!("the default {given:?}"),
        })
    }
}

/// Generates the list of all messages for the tests. All fields of these messages differ from their
/// defaults.
pub(crate) fn samples(messages: &[Message]) -> String {
    let mut rows = String::new();
    for Message { name, .. } in messages {
        let module = snake(name);
        rows += &format!("sample!({module}::{name}),\n");
    }
    format!("#[cfg(test)] pub(crate) fn samples() -> Vec<Sample> {{ vec![{rows}] }}\n")
}

/// Generates the module of a message.
pub(crate) fn message(message: &Message) -> Result<String> {
    let valid = message.versions;
    let name = &message.name;
    let api = name
        .trim_end_matches("Request")
        .trim_end_matches("Response");
    let is_sent = SENT_BY_MIRRORS.contains(&api);
    let context = Emitter {
        valid,
        flexible: message.flexible,
        decodes: is_sent || message.kind != Kind::Response,
        encodes: is_sent || message.kind != Kind::Request,
    };
    let module = snake(name);
    let mut code = format!("pub(crate) mod {module} {{ use super::prelude::*;\n");
    code += &format!("impl {name} {{\n");
    if let Some(key) = message.api_key {
        code += &format!("pub(crate) const KEY: i16 = {key};\n");
    }
    let flexible_from = message.flexible.map_or(i16::MAX, |versions| versions.first);
    code += &format!(
        "pub(crate) const VERSIONS: (i16, i16) = ({}, {});\npub(crate) const FLEXIBLE_FROM: i16 = {flexible_from};\n}}\n",
        valid.first, valid.last
    );
    code += &context.structure(name, &message.fields)?;
    for Struct { name, fields } in &message.structs {
        code += &context.structure(name, fields)?;
    }
    if message.kind == Kind::Request {
        code += if is_sent { "" } else { "#[cfg(test)]\n" };
        code += &call(api);
    }
    Ok(code + "}\n")
}

/// Generates the client's side of a request.
fn call(api: &str) -> String {
    let module = snake(api);
    format!(
        "impl Call for {api}Request {{\n\
         type Response = super::{module}_response::{api}Response;\n\
         const NAME: &str = {api:?};\n\
         const API: (i16, (i16, i16), i16) = (Self::KEY, Self::VERSIONS, Self::FLEXIBLE_FROM);\n\
         fn write(&self, w: &mut Writer, version: i16) {{ self.encode(w, version) }}\n\
         fn read(r: &mut Reader, version: i16) -> Result<Self::Response, DecodeError> {{ <Self::Response>::decode(r, version) }}\n}}\n"
    )
}

/// The properties that all structs of a message share.
struct Emitter {
    valid: Versions,
    flexible: Option<Versions>,
    /// Whether the broker decodes the message.
    decodes: bool,
    /// Whether the broker encodes the message.
    encodes: bool,
}

impl Emitter {
    fn structure(&self, name: &str, fields: &[Field]) -> Result<String> {
        let mut members = String::new();
        let mut defaults = String::new();
        let mut samples = String::new();
        let mut inner = String::new();
        for field in fields {
            let kind = &field.kind;
            let member = identifier(&field.name);
            let nullable = field.nullable.is_some();
            let rust = kind.rust();
            let rust = if nullable {
                format!("Option<{rust}>")
            } else {
                rust
            };
            members += &format!("pub(crate) {member}: {rust},\n");
            let value = kind
                .default(field.default.as_deref())
                .with_context(|| field.name.clone())?;
            let value = match (nullable, &*value) {
                (true, "None") => "None".to_owned(),
                (true, "Default::default()") if field.default.is_some() => "None".to_owned(),
                (true, value) => format!("Some({value})"),
                (false, value) => value.to_owned(),
            };
            defaults += &format!("{member}: {value},\n");
            samples += &match nullable {
                true => format!("{member}: Some({}),\n", kind.sample()),
                false => format!("{member}: {},\n", kind.sample()),
            };
            if !field.fields.is_empty() {
                inner += &self.structure(element_name(kind)?, &field.fields)?;
            }
        }
        let test_only = |it: bool| if it { "" } else { "#[cfg(test)]\n" };
        Ok(format!(
            "#[derive(Clone, Debug, PartialEq)]\npub(crate) struct {name} {{\n{members}}}\n\
             impl Default for {name} {{ fn default() -> Self {{ Self {{ {defaults} }} }} }}\n\
             #[cfg(test)] impl {name} {{ pub(crate) fn sample(n: &mut Count) -> Self {{ Self {{ {samples} }} }} }}\n\
             {}impl {name} {{ pub(crate) fn decode(r: &mut Reader, version: i16) -> Result<Self, DecodeError> {{ {} }} }}\n\
             {}impl {name} {{ pub(crate) fn encode(&self, w: &mut Writer, version: i16) {{ {} }} }}\n{inner}",
            test_only(self.decodes),
            self.decode(fields)?,
            test_only(self.encodes),
            self.encode(fields)?,
        ))
    }

    fn decode(&self, fields: &[Field]) -> Result<String> {
        let mut code = format!(
            "let flexible = {}; let mut message = Self::default();\n",
            self.is_flexible()
        );
        let mut tags = String::new();
        for field in fields {
            let kind = &field.kind;
            let member = identifier(&field.name);
            let value = match field.nullable {
                None => kind.read_present(),
                Some(nullable) => match self.condition(nullable, field.versions) {
                    None => kind.read_nullable(),
                    Some(condition) => format!(
                        "if {condition} {{ {} }} else {{ Some({}) }}",
                        kind.read_nullable(),
                        kind.read_present()
                    ),
                },
            };
            let read = format!("message.{member} = {value};");
            let read = match field.inflexible {
                false => read,
                true => format!("let flexible = false; {read}"),
            };
            match field.tag {
                Some(tag) => tags += &format!("{tag} => {{ {read} Ok(true) }}\n"),
                _ => code += &format!("{}\n", self.guarded(field, &read)),
            }
        }
        Ok(format!(
            "{code} if flexible {{ r.tags(|r, tag| match tag {{ {tags} _ => Ok(false) }})?; }} Ok(message)"
        ))
    }

    fn encode(&self, fields: &[Field]) -> Result<String> {
        let mut code = format!("let flexible = {};\n", self.is_flexible());
        let mut tags = String::new();
        for field in fields {
            let kind = &field.kind;
            let member = format!("self.{}", identifier(&field.name));
            let write = match field.nullable {
                None => kind.write(&format!("(&{member})")),
                Some(_) => kind.write_nullable(&format!("&{member}")),
            };
            let write = match field.inflexible {
                false => write,
                true => format!("let flexible = false; {write}"),
            };
            match field.tag {
                Some(tag) => {
                    let applies = self
                        .condition(field.versions, self.valid)
                        .unwrap_or_else(|| "true".to_owned());
                    tags += &format!(
                        "if {applies} && {member} != Self::default().{} {{ tags.put({tag}, |w| {{ {write} }}); }}\n",
                        identifier(&field.name)
                    );
                }
                _ => code += &format!("{}\n", self.guarded(field, &write)),
            }
        }
        Ok(format!(
            "{code} if flexible {{ let mut tags = Tags::default(); {tags} w.tags(tags); }}"
        ))
    }

    fn is_flexible(&self) -> String {
        match self.flexible {
            None => "false".to_owned(),
            Some(flexible) => self
                .condition(flexible, self.valid)
                .unwrap_or_else(|| "true".to_owned()),
        }
    }

    /// Restricts statements to the versions that have the field.
    fn guarded(&self, field: &Field, statements: &str) -> String {
        match self.condition(field.versions, self.valid) {
            None => format!("{{ {statements} }}"),
            Some(condition) => format!("if {condition} {{ {statements} }}"),
        }
    }

    /// Returns a condition that is true if the version is in `versions`. `within` are the possible
    /// versions. Returns `None` if the condition is always true.
    fn condition(&self, versions: Versions, within: Versions) -> Option<String> {
        let first = within.first.max(self.valid.first);
        let last = within.last.min(self.valid.last);
        match (versions.first > first, versions.last < last) {
            (false, false) => None,
            (true, false) => Some(format!("version >= {}", versions.first)),
            (false, true) => Some(format!("version <= {}", versions.last)),
            (true, true) => Some(format!(
                "({}..={}).contains(&version)",
                versions.first, versions.last
            )),
        }
    }
}

fn element_name(kind: &Type) -> Result<&str> {
    match kind {
        Type::Struct(name) => Ok(name),
        Type::Array(element) => element_name(element),
        _ => bail!("only a struct can have nested fields"),
    }
}

fn snake(name: &str) -> String {
    let letters: Vec<char> = name.chars().collect();
    let mut snake = String::new();
    for (at, letter) in letters.iter().enumerate() {
        let begins_word = letter.is_uppercase()
            && at > 0
            && (!letters[at - 1].is_uppercase()
                || letters.get(at + 1).is_some_and(|next| next.is_lowercase()));
        if begins_word {
            snake.push('_');
        }
        snake.extend(letter.to_lowercase());
    }
    snake
}

/// Returns the Rust name of a field.
fn identifier(name: &str) -> String {
    match name {
        "type" | "match" => format!("r#{name}"),
        _ => name.to_owned(),
    }
}
