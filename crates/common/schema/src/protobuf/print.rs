//! Prints a file descriptor as source. The descriptor need not be valid.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use protox::prost_reflect::{
    DynamicMessage, Value,
    prost_types::field_descriptor_proto::{Label, Type},
};

use super::{
    descriptor::Element,
    options::{self, quote},
};
use crate::input::{check_name_size, check_size};

const MAX_FIELD_NUMBER: i32 = (1 << 29) - 1;

type Printed = Result<(), String>;

pub(super) fn file(file: &DynamicMessage) -> Result<String, String> {
    let file = Element(file);
    let syntax = match file.text("syntax") {
        "" => "proto2",
        syntax @ ("proto2" | "proto3") => syntax,
        other => return Err(format!("it has the syntax {other:?}: use proto2 or proto3")),
    };
    let mut printer = Printer {
        out: String::new(),
        depth: 0,
        is_proto3: syntax == "proto3",
    };
    printer.line(&format!("syntax = \"{syntax}\";"))?;
    let (package, mut scope) = (file.text("package"), String::new());
    if !package.is_empty() {
        printer.line(&format!("package {package};"))?;
        scope = format!(".{package}");
    }
    printer.paragraph();
    printer.imports(file)?;
    printer.paragraph();
    printer.options(file)?;
    printer.members(file, Scope::new(scope, file, "message_type")?)?;
    file.children("service")
        .into_iter()
        .try_for_each(|it| printer.service(it))?;
    Ok(printer.out.trim_end().to_owned() + "\n")
}

/// The messages of a file or a message that are still to be printed, by their positions.
///
/// The header of a value names its type by position. Maps and groups declare messages too, so the
/// other messages must keep their places between those fields.
struct Scope<'a> {
    name: String,
    declared: BTreeMap<usize, Element<'a>>,
    /// The messages that fields declare, by the names of the fields.
    implied: HashMap<&'a str, (usize, Element<'a>)>,
}

impl<'a> Scope<'a> {
    fn new(name: String, parent: Element<'a>, attribute: &str) -> Result<Self, String> {
        check_name_size(name.strip_prefix('.').unwrap_or_default())?;
        let mut declared: BTreeMap<_, _> =
            parent.children(attribute).into_iter().enumerate().collect();
        let positions: HashMap<_, _> = declared.iter().map(|(at, it)| (it.name(), *at)).collect();
        let (prefix, mut implied) = (format!("{name}."), HashMap::new());
        for field in [parent.children("field"), parent.children("extension")].concat() {
            let type_name = field.text("type_name");
            if let Some(&at) = positions.get(type_name.strip_prefix(&prefix).unwrap_or(type_name))
                && let Some(&message) = declared.get(&at)
                && (has_type(field, Type::Group) || is_map(field, message))
            {
                declared.remove(&at);
                implied.insert(field.name(), (at, message));
            }
        }
        Ok(Self {
            name,
            declared,
            implied,
        })
    }
}

struct Printer {
    out: String,
    depth: usize,
    is_proto3: bool,
}

impl Printer {
    fn imports(&mut self, file: Element<'_>) -> Printed {
        let positions = |name| file.list(name).iter().filter_map(Value::as_i32).collect();
        let [public, weak]: [BTreeSet<_>; 2] =
            ["public_dependency", "weak_dependency"].map(positions);
        let paths = file.list("dependency").iter().filter_map(Value::as_str);
        for (path, at) in paths.zip(0..).collect::<BTreeMap<_, _>>() {
            let modifier = match (public.contains(&at), weak.contains(&at)) {
                (true, _) => "public ",
                (_, true) => "weak ",
                _ => "",
            };
            self.line(&format!("import {modifier}{};", quote(path)))?;
        }
        Ok(())
    }

    fn message(&mut self, head: &str, message: Element<'_>, outer: &str) -> Printed {
        self.open(head, message)?;
        self.reserved(message, 1, MAX_FIELD_NUMBER)?;
        for extensions in message.children("extension_range") {
            let options = bracketed(&options::of(extensions)?);
            self.line(&format!(
                "extensions {}{options};",
                range(extensions, 1, MAX_FIELD_NUMBER)
            ))?;
        }
        let name = format!("{outer}.{}", message.name());
        self.members(message, Scope::new(name, message, "nested_type")?)?;
        self.close()
    }

    fn members<'a>(&mut self, parent: Element<'a>, mut scope: Scope<'a>) -> Printed {
        let oneofs = parent.children("oneof_decl");
        let fields = parent.children("field");
        for run in fields.chunk_by(|a, b| oneof_of(*a).is_some() && oneof_of(*a) == oneof_of(*b)) {
            self.messages_before(run, &mut scope)?;
            match oneof_of(run[0]).and_then(|at| oneofs.get(at)) {
                Some(oneof) => {
                    self.open(&format!("oneof {}", oneof.name()), *oneof)?;
                    run.iter().try_for_each(|it| self.field(*it, &mut scope))?;
                    self.close()?;
                }
                None => run.iter().try_for_each(|it| self.field(*it, &mut scope))?,
            }
        }
        for extension in parent.children("extension") {
            self.messages_before(&[extension], &mut scope)?;
            self.open_block(&format!("extend {}", extension.text("extendee")))?;
            self.field(extension, &mut scope)?;
            self.close()?;
        }
        self.messages_up_to(usize::MAX, &mut scope)?;
        parent
            .children("enum_type")
            .into_iter()
            .try_for_each(|it| self.enumeration(it))
    }

    fn messages_before(&mut self, fields: &[Element<'_>], scope: &mut Scope<'_>) -> Printed {
        let implied = fields.iter().find_map(|it| scope.implied.get(it.name()));
        self.messages_up_to(implied.map_or(0, |it| it.0), scope)
    }

    fn messages_up_to(&mut self, end: usize, scope: &mut Scope<'_>) -> Printed {
        while let Some(next) = scope.declared.first_entry().filter(|it| *it.key() < end) {
            let message = next.remove();
            self.message(&format!("message {}", message.name()), message, &scope.name)?;
        }
        Ok(())
    }

    fn field(&mut self, field: Element<'_>, scope: &mut Scope<'_>) -> Printed {
        let label = match Label::try_from(field.number("label")) {
            Ok(Label::Repeated) => "repeated ",
            Ok(Label::Required) => "required ",
            _ if oneof_of(field).is_some() => "",
            _ if self.is_proto3 && !field.flag("proto3_optional") => "",
            _ => "optional ",
        };
        let name = field.name();
        let tail = format!(
            "= {}{}",
            field.number("number"),
            bracketed(&field_options(field)?)
        );
        match scope.implied.remove(name) {
            Some((_, group)) if has_type(field, Type::Group) => self.message(
                &format!("{label}group {} {tail}", group.name()),
                group,
                &scope.name,
            ),
            Some((_, entry)) => {
                let types: Vec<_> = entry.children("field").into_iter().map(type_name).collect();
                self.line(&format!("map<{}> {name} {tail};", types.join(", ")))
            }
            None => self.line(&format!("{label}{} {name} {tail};", type_name(field))),
        }
    }

    fn enumeration(&mut self, enumeration: Element<'_>) -> Printed {
        self.open(&format!("enum {}", enumeration.name()), enumeration)?;
        self.reserved(enumeration, 0, i32::MAX)?;
        for value in enumeration.children("value") {
            let options = bracketed(&options::of(value)?);
            self.line(&format!(
                "{} = {}{options};",
                value.name(),
                value.number("number")
            ))?;
        }
        self.close()
    }

    fn service(&mut self, service: Element<'_>) -> Printed {
        self.open(&format!("service {}", service.name()), service)?;
        for method in service.children("method") {
            let side = |streaming, message| {
                let stream = if method.flag(streaming) {
                    "stream "
                } else {
                    ""
                };
                format!("({stream}{})", method.text(message))
            };
            let input = side("client_streaming", "input_type");
            let output = side("server_streaming", "output_type");
            self.open(
                &format!("rpc {}{input} returns {output}", method.name()),
                method,
            )?;
            self.close()?;
        }
        self.close()
    }

    fn reserved(&mut self, parent: Element<'_>, past_end: i32, max: i32) -> Printed {
        let ranges = parent
            .children("reserved_range")
            .into_iter()
            .map(|it| range(it, past_end, max));
        let names = parent
            .list("reserved_name")
            .iter()
            .filter_map(Value::as_str)
            .map(quote);
        ranges
            .chain(names)
            .try_for_each(|it| self.line(&format!("reserved {it};")))
    }

    fn options(&mut self, element: Element<'_>) -> Printed {
        options::of(element)?
            .iter()
            .try_for_each(|it| self.line(&format!("option {it};")))
    }

    fn open(&mut self, head: &str, element: Element<'_>) -> Printed {
        self.open_block(head)?;
        self.options(element)
    }

    fn open_block(&mut self, head: &str) -> Printed {
        self.paragraph();
        self.line(&format!("{head} {{"))?;
        self.depth += 1;
        Ok(())
    }

    fn close(&mut self) -> Printed {
        self.depth -= 1;
        self.line("}")
    }

    fn paragraph(&mut self) {
        if !self.out.ends_with("\n\n") && !self.out.ends_with("{\n") {
            self.out.push('\n');
        }
    }

    fn line(&mut self, line: &str) -> Printed {
        self.out.extend([&"  ".repeat(self.depth), line, "\n"]);
        check_size("its normal form", &self.out)
    }
}

fn field_options(field: Element<'_>) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    if let Some(default) = field.get("default_value").and_then(Value::as_str) {
        let literal = match Type::try_from(field.number("type")) {
            Ok(Type::String) => quote(default),
            // The descriptor has them with escapes.
            Ok(Type::Bytes) => format!("\"{default}\""),
            // Compilers spell the same number differently.
            Ok(Type::Float | Type::Double) => {
                let number = default
                    .parse::<f64>()
                    .map(|it| format!("{it:?}").to_lowercase());
                number.unwrap_or_else(|_| default.to_owned())
            }
            _ => default.to_owned(),
        };
        all.push(format!("default = {literal}"));
    }
    let json_name = field.text("json_name");
    if !json_name.is_empty() && json_name != camel_case(field.name(), false) {
        all.push(format!("json_name = {}", quote(json_name)));
    }
    all.extend(options::of(field)?);
    Ok(all)
}

fn bracketed(options: &[String]) -> String {
    if options.is_empty() {
        String::new()
    } else {
        format!(" [{}]", options.join(", "))
    }
}

/// The stored end lies `past_end` after the last number: 1 for messages, and 0 for enums.
fn range(range: Element<'_>, past_end: i32, max: i32) -> String {
    match (
        range.number("start"),
        range.number("end").saturating_sub(past_end),
    ) {
        (first, last) if first == last => first.to_string(),
        (first, last) if last >= max => format!("{first} to max"),
        (first, last) => format!("{first} to {last}"),
    }
}

/// An optional field of proto3 has a oneof that the source does not show.
pub(super) fn oneof_of(field: Element<'_>) -> Option<usize> {
    let position = field
        .get("oneof_index")
        .filter(|_| !field.flag("proto3_optional"))?;
    position.as_i32()?.try_into().ok()
}

fn has_type(field: Element<'_>, kind: Type) -> bool {
    field.number("type") == i32::from(kind)
}

fn type_name(field: Element<'_>) -> String {
    match (
        field.text("type_name"),
        Type::try_from(field.number("type")),
    ) {
        ("", Ok(scalar)) => scalar
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_lowercase(),
        (name, _) => name.to_owned(),
    }
}

fn is_map(field: Element<'_>, entry: Element<'_>) -> bool {
    let fields = entry
        .list("field")
        .iter()
        .filter_map(Value::as_message)
        .map(Element);
    field.number("label") == i32::from(Label::Repeated)
        && field.text("extendee").is_empty()
        && entry.options().is_some_and(|it| it.flag("map_entry"))
        && entry.name() == camel_case(field.name(), true) + "Entry"
        && fields
            .map(|it| (it.name(), it.number("number")))
            .eq([("key", 1), ("value", 2)])
        && entry.list("nested_type").is_empty()
        && entry.list("enum_type").is_empty()
}

fn camel_case(name: &str, mut is_upper: bool) -> String {
    let mut out = String::new();
    for character in name.chars() {
        if character != '_' {
            out.push(if is_upper {
                character.to_ascii_uppercase()
            } else {
                character
            });
        }
        is_upper = character == '_';
    }
    out
}
