//! Prints versions of schemas.

use std::io::{self, Write};

use quipu_client::SchemaVersion;
use serde_json::{Value, json};

use crate::{
    table::{self, escape},
    terminal::stdout,
};

fn summary(it: &SchemaVersion) -> Value {
    json!({
        "subject": it.subject,
        "version": it.version,
        "id": it.id,
        "guid": it.guid,
        "format": it.schema.format.to_string(),
        "deleted": it.is_deleted,
    })
}

fn title(it: &SchemaVersion) -> String {
    let state = if it.is_deleted { ", deleted" } else { "" };
    format!(
        "subject {}, version {}, id {}{state}",
        escape(&it.subject),
        it.version,
        it.id
    )
}

pub(super) fn registered(version: &SchemaVersion, json: bool) -> io::Result<()> {
    match json {
        true => writeln!(stdout(), "{}", summary(version)),
        false => writeln!(stdout(), "{}", title(version)),
    }
}

pub(super) fn list(versions: &[SchemaVersion], json: bool) -> io::Result<()> {
    if json {
        return writeln!(
            stdout(),
            "{}",
            versions.iter().map(summary).collect::<Value>()
        );
    }
    let rows = versions.iter().map(|it| {
        let state = if it.is_deleted { "deleted" } else { "active" };
        [
            it.subject.clone(),
            it.version.to_string(),
            it.id.to_string(),
            it.schema.format.to_string(),
            state.to_owned(),
        ]
    });
    let headings = ["SUBJECT", "VERSION", "ID", "FORMAT", "STATE"];
    table::write(&mut stdout(), headings, &rows.collect::<Vec<_>>())
}

/// Standard output gets only the text, so that it can be saved and registered again.
pub(super) fn schema(version: &SchemaVersion, json: bool) -> io::Result<()> {
    let (text, references) = (&version.schema.text, version.schema.references.iter());
    if json {
        let mut object = summary(version);
        object["schema"] = text.as_str().into();
        object["references"] = references
            .map(|it| json!({"name": it.name, "subject": it.subject, "version": it.version}))
            .collect();
        return writeln!(stdout(), "{object}");
    }
    eprintln!("{}", title(version));
    for it in references {
        let (name, subject) = (escape(&it.name), escape(&it.subject));
        eprintln!("reference {name}={subject}:{}", it.version.unwrap_or(0));
    }
    if !stdout().is_terminal() {
        return writeln!(stdout(), "{}", text.trim_end());
    }
    text.lines()
        .try_for_each(|it| writeln!(stdout(), "{}", escape(&it.replace('\t', "  "))))
}
