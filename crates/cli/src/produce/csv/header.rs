//! The names of the columns, and the conversion of a row to a record.

use std::collections::HashSet;

use anyhow::{Context, Result, bail, ensure};

use super::rows::{Quoting, Row, is_blank};
use crate::json::ParsedRecord;

/// The name of a first column without one. Data frames write their index that way.
const INDEX: &str = "index";

#[derive(Debug)]
pub(super) struct Header {
    line: u64,
    names: Vec<String>,
    key: Option<usize>,
    /// Whether the writer puts spaces around delimiters.
    is_padded: bool,
}

impl Header {
    pub(super) fn new(row: &Row, line: u64, key_column: Option<&str>) -> Result<Self> {
        let cells = &row.cells[..row.width()];
        let names = cells
            .iter()
            .map(|cell| Ok(text(cell, true)?.replace("\r\n", "\n")));
        let names = names.collect::<Result<Vec<_>>>()?;
        ensure!(
            !names.iter().any(|it| it.contains('\0')),
            "the header has NUL bytes: give its encoding, such as --encoding utf-16le, or save the file as \"CSV UTF-8\""
        );
        let mut seen = HashSet::new();
        if let Some(name) = names.iter().find(|it| !it.is_empty() && !seen.insert(*it)) {
            bail!(
                "the header has the column {name:?} twice: rename one, or give the line of the header with --header-line"
            );
        }
        let key = key_column.map(|key| {
            let mut similar =
                (0..names.len()).filter(|at| names[*at].to_lowercase() == key.to_lowercase());
            let only_similar = similar.next().filter(|_| similar.next().is_none());
            let position = names.iter().position(|name| name == key).or(only_similar);
            position.with_context(|| {
                format!("the header has no column {key:?}: give --key-column one of {names:?}")
            })
        });
        Ok(Self {
            line,
            key: key.transpose()?,
            is_padded: row.is_padded(),
            names,
        })
    }

    /// Returns a name that is a number. It suggests that the table has no header.
    pub(super) fn number(&self) -> Option<&str> {
        let is_number = |name: &&String| {
            name.contains(|c: char| c.is_ascii_digit()) && name.parse::<f64>().is_ok()
        };
        self.names.iter().find(is_number).map(String::as_str)
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    /// Describes the conclusions that this header leads to.
    pub(super) fn guesses(&self, key_column: Option<&str>) -> Vec<String> {
        let mut guesses = Vec::new();
        if let Some(name) = self.key.map(|at| &self.names[at])
            && Some(name.as_str()) != key_column
        {
            guesses.push(format!("The column {name:?} is taken for the key."));
        }
        if self.has_index() {
            guesses.push(format!(
                "The first column has no name, so its values are stored as {INDEX:?}."
            ));
        }
        if self.is_padded {
            guesses
                .push("The header has spaces around its delimiters, so cells are trimmed.".into());
        }
        guesses
    }

    fn has_index(&self) -> bool {
        self.names.first().is_some_and(String::is_empty) && !self.names.iter().any(|it| it == INDEX)
    }

    /// Returns `None` for a repetition of the header, which files have if they were joined.
    pub(super) fn record(&self, row: &Row, nulls: &[String]) -> Result<Option<ParsedRecord>> {
        let (columns, line) = (self.names.len(), self.line);
        ensure!(
            row.cells.len() >= columns && row.width() <= columns,
            "the row has {} cell(s), but the header in line {line} has {columns}: put quotes around a cell with a delimiter, or check --delimiter and --header-line",
            row.cells.len()
        );
        let is_name = |(name, cell): (&String, &Vec<u8>)| {
            // The parser takes quotes after a byte order mark for a part of the text.
            let marked = cell.strip_prefix("\u{feff}".as_bytes());
            let quoted = marked.and_then(|it| it.strip_prefix(b"\"")?.strip_suffix(b"\""));
            let cell = quoted.or(marked).unwrap_or(cell).trim_ascii();
            let bytes = cell.iter().filter(|it| **it != b'\r');
            name.as_bytes().iter().filter(|it| **it != b'\r').eq(bytes)
        };
        if columns > 1 && self.names.iter().zip(&row.cells).all(is_name) {
            return Ok(None);
        }
        let (mut key, mut value) = (None, vec![b'{']);
        for (column, (name, cell)) in self.names.iter().zip(&row.cells).enumerate() {
            let name = match name.as_str() {
                "" if is_blank(cell) => continue,
                "" if column == 0 && self.has_index() => INDEX,
                "" => bail!(
                    "column {} has a value, but no name in line {line}: name it, or give the line of the header with --header-line",
                    column + 1
                ),
                name => name,
            };
            let cell = match row.quotings.get(column) {
                Some(Quoting::Quoted { spaces_after }) if self.is_padded => {
                    text(&cell[..cell.len().saturating_sub(*spaces_after)], false)?
                }
                _ => text(cell, self.is_padded)?,
            };
            value.extend((value.len() > 1).then_some(b','));
            serde_json::to_writer(&mut value, name)?;
            value.push(b':');
            let cell = Some(cell).filter(|it| !nulls.contains(it));
            serde_json::to_writer(&mut value, &cell)?;
            if self.key == Some(column) {
                key = cell.filter(|it| !it.is_empty()).map(String::into_bytes);
            }
        }
        value.push(b'}');
        Ok(Some(ParsedRecord {
            key,
            value: Some(value),
            ..ParsedRecord::default()
        }))
    }
}

fn text(cell: &[u8], is_padded: bool) -> Result<String> {
    let text = str::from_utf8(cell).ok();
    let text = text.context("the row is not valid UTF-8: give its encoding, such as --encoding windows-1252, or save the file as \"CSV UTF-8\"")?;
    if !is_padded {
        return Ok(text.to_owned());
    }
    // The parser takes quotes after a space for a part of the text.
    let quoted = text
        .strip_prefix(' ')
        .and_then(|it| it.trim().strip_prefix('"')?.strip_suffix('"'));
    Ok(quoted.map_or_else(|| text.trim().to_owned(), |it| it.replace("\"\"", "\"")))
}
