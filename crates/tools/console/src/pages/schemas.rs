//! The subjects of the schema registry, and their versions.

use maud::{Markup, html};
use quipu_client::{SchemaFormat, SchemaVersion};

use super::{
    difference, format,
    layout::{self, Page},
    links::subject as link,
    table::{self, Empty, number, text},
};
use crate::{
    config::Mode,
    error::{Error, Result},
    listing::{Listing, Row, SortKey},
    visit::Visit,
};

/// Indentation can multiply the size of a text.
const MAX_INDENTED_BYTES: usize = 256 << 10;

impl Row for SchemaVersion {
    const SORT_KEYS: &[SortKey<Self>] = &[
        ("version", |it| it.version.into()),
        ("id", |it| it.id.into()),
    ];

    fn name(&self) -> &str {
        &self.subject
    }
}

/// The subject is in the query, because a path cannot have each name, such as `..`.
pub(super) async fn page(visit: Visit) -> Page {
    let (title, content) = match visit.params.get("subject") {
        Some(name) => (name, subject(&visit, name).await?),
        None => ("Schemas", subjects(&visit).await?),
    };
    layout::page(&visit, "/schemas", title, content)
}

/// The next page checks the schema, and changes nothing before it is applied.
fn register_form(visit: &Visit, shown: Option<&SchemaVersion>) -> Markup {
    let schema = shown.map(|it| &it.schema);
    let references = schema
        .iter()
        .flat_map(|it| &it.references)
        .map(|it| format!("{}={}:{}\n", it.name, it.subject, it.version.unwrap_or(1)));
    let title = if shown.is_some() {
        "Check or register a new version"
    } else {
        "Check or register a schema"
    };
    layout::action(
        visit,
        title,
        &[("action", "register-schema")],
        html! {
            label { "Subject, such as orders-value" input name="subject" value=[shown.map(|it| &it.subject)] required; }
            label {
                "Format"
                select name="format" {
                    @for format in [SchemaFormat::Avro, SchemaFormat::Protobuf, SchemaFormat::Json] {
                        option selected[schema.is_some_and(|it| it.format == format)] { (format) }
                    }
                }
            }
            label.wide { "Schema text" textarea name="schema" rows="12" required { (shown.map(text_of).unwrap_or_default()) } }
            label.wide {
                "References, one NAME=SUBJECT:VERSION on each line"
                textarea name="references" rows="2" { (references.collect::<String>()) }
            }
        },
    )
}

async fn subjects(visit: &Visit) -> Result<Markup> {
    let subjects = visit.client().schemas().subjects().await?;
    let subjects = Listing::new(subjects, &[], &visit.params)?;
    let columns = [
        text("Subject").by("name"),
        text("Format"),
        number("Latest version").by("version"),
        number("Id").by("id"),
    ];
    let row = |it: &SchemaVersion| {
        html! {
            td.key { a href=(link(&it.subject, None)) { (format::name(&it.subject)) } }
            td { (it.schema.format) }
            td.number { (it.version) }
            td.number { (it.id) }
        }
    };
    let empty = Empty {
        noun: "schemas",
        hint: html! {
            p { "Serializers register them, and so does this command:" }
            (layout::commands("quipu schema register orders-value order.avsc"))
        },
    };
    Ok(html! {
        (register_form(visit, None))
        (table::list(visit, &subjects, &columns, row, empty))
    })
}

async fn subject(visit: &Visit, name: &str) -> Result<Markup> {
    let registry = visit.client().schemas();
    let versions = registry.versions(Some(name)).await?;
    let latest = versions
        .iter()
        .rfind(|it| !it.is_deleted)
        .or(versions.last());
    let unknown = || Error::not_found(format_args!("the registry has no subject {name:?}"));
    let latest = latest.ok_or_else(unknown)?.version;
    let shown = visit.params.parse("version")?.unwrap_or(latest);
    let previous = versions.iter().map(|it| it.version).rfind(|it| *it < shown);
    let compared = visit.params.parse("compare")?.or(previous);

    let mut figures = vec![("Latest version", latest.to_string())];
    // The settings need a right of their own.
    if let Ok(settings) = registry.settings(Some(name)).await {
        figures.extend([
            ("Compatibility", settings.compatibility),
            ("Mode", settings.mode),
        ]);
    }
    let schema = match visit.allows(Mode::Read) {
        true => schema(visit, name, shown, compared).await?,
        false => html! { p.notice { "Start the node with --console read to see the schemas." } },
    };
    let columns = [text("Version"), text("Format"), text("GUID"), number("Id")];
    let rows = versions.iter().rev().map(|it| {
        html! {
            td {
                a href=(link(name, Some(it.version))) { "Version " (it.version) }
                @if it.is_deleted { " " span.badge { "deleted" } }
            }
            td { (it.schema.format) }
            td { code { (it.guid) } }
            td.number { (it.id) }
        }
    });
    Ok(html! {
        (layout::figures(&figures))
        (schema)
        h2 { "Versions" }
        (table::paged(&visit.params, "Versions", &columns, rows.collect()))
    })
}

async fn schema(visit: &Visit, name: &str, shown: u32, compared: Option<u32>) -> Result<Markup> {
    let _turn = visit.reader().await?;
    let new = read(visit, name, shown).await?;
    let old = match compared {
        Some(number) => read(visit, name, number).await?,
        None => new.clone(),
    };
    Ok(html! {
        (register_form(visit, Some(&new)))
        h2 { "Version " (shown) }
        form.controls {
            input type="hidden" name="subject" value=(name);
            input type="hidden" name="version" value=(shown);
            label { "Compare with version" input type="number" name="compare" min="1" value=[compared]; }
            button { "Compare" }
        }
        (difference::show(&readable(&old), &readable(&new)))
        @for it in &new.schema.references {
            p { "It uses " a href=(link(&it.subject, it.version)) { (format::name(&it.subject)) } "." }
        }
    })
}

async fn read(visit: &Visit, name: &str, number: u32) -> Result<SchemaVersion> {
    let found = visit.client().schemas().version(name, Some(number)).await?;
    found.ok_or_else(|| Error::not_found(format_args!("subject {name:?} has no version {number}")))
}

/// Two versions can differ in their references alone, so the text begins with them.
fn readable(version: &SchemaVersion) -> String {
    let schema = &version.schema;
    let references = schema.references.iter().map(|it| {
        let (name, subject, number) = (&it.name, &it.subject, it.version.unwrap_or(0));
        format!("// {name} is version {number} of {subject}\n")
    });
    references.chain([text_of(version)]).collect()
}

fn text_of(version: &SchemaVersion) -> String {
    Some(version.schema.text.as_bytes())
        .filter(|it| it.len() <= MAX_INDENTED_BYTES)
        .and_then(format::indent_json)
        .unwrap_or_else(|| version.schema.text.clone())
}
