//! Turns the rows of a CSV file into JSON objects.

mod header;
mod layout;
mod rows;
#[cfg(test)]
mod tests;
mod title;

use std::{io::BufRead, num::NonZeroU64};

use anyhow::{Result, bail, ensure};
use clap::Args;

use self::{
    header::Header,
    rows::{Row, Rows, skip_line_ends},
};
use super::{
    acknowledgements::{Form, Place},
    parsing::Parsing,
};
use crate::values::unescape;

/// The layout is found in this many lines, or in fewer if they are long.
const SAMPLE_LINES: usize = 50;
const SAMPLE_BYTES: usize = 1 << 20;
/// The most characters of a skipped line that are printed.
const SHOWN_CHARACTERS: usize = 80;

#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "CSV options")]
pub(super) struct CsvArgs {
    /// The column whose cell is the key. The value has this column too
    #[arg(long, value_name = "NAME")]
    key_column: Option<String>,
    /// The character between cells [default: a comma, a semicolon, a tab or |, whichever fits]
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// The line with the names of the columns [default: the first one after any title]
    #[arg(long, value_name = "N")]
    header_line: Option<NonZeroU64>,
    /// A cell that stands for null, such as '\N', NA or '' for an empty one. Can be repeated
    #[arg(long, value_name = "TEXT")]
    null: Vec<String>,
}

fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match unescape(text).as_deref() {
        Ok([byte]) if byte.is_ascii() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err(r"use one ASCII character, or \t for a tab"),
    }
}

/// Lines between the rows that do not become records.
#[derive(Default)]
struct Skipped {
    first_line: Option<u64>,
    count: u64,
}

impl Skipped {
    fn add(&mut self, line: u64, count: u64) {
        self.first_line = self.first_line.or((count > 0).then_some(line));
        self.count += count;
    }

    fn announce(&self, input: &Parsing, kind: &str) {
        if let Some(line) = self.first_line {
            input.announce(format_args!(
                "Skipped {} {kind}, such as line {line}.",
                self.count
            ));
        }
    }
}

impl CsvArgs {
    pub(super) fn parse(self, input: &mut Parsing) -> Result<()> {
        let (mut rows, Some(header)) = self.read_header(input)? else {
            return Ok(());
        };
        let (mut empty, mut headers) = (Skipped::default(), Skipped::default());
        let mut expected_line = input.line();
        while let Some(row) = next_row(&mut rows, input)? {
            check_quotes(&row)?;
            empty.add(expected_line, input.place.line - expected_line);
            match header.record(&row, &self.null)? {
                Some(record) => input.push(record)?,
                None => headers.add(input.place.line, 1),
            }
            expected_line = input.line();
        }
        empty.announce(input, "line(s) without values");
        headers.announce(input, "repetition(s) of the header");
        Ok(())
    }

    /// Returns no header if the input is blank.
    fn read_header(&self, input: &mut Parsing) -> Result<(Rows, Option<Header>)> {
        if let [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] | [0x1f, 0x8b, ..] =
            input.peek(4)?
        {
            bail!("the input is a workbook or an archive: unpack it, or save it as \"CSV UTF-8\"");
        }
        let mut delimiter = self.delimiter;
        // Excel reads the delimiter from such a line.
        if let [b's', b'e', b'p', b'=', declared, b'\r' | b'\n', ..] = input.peek(6)? {
            delimiter.get_or_insert(*declared);
            input.consume(5);
        }
        skip_line_ends(input)?;
        let (first_line, first_text) = (input.line(), start_of_line(sample(input)?));
        while self
            .header_line
            .is_some_and(|line| input.line() < line.get())
        {
            ensure!(
                !input.fill_buf()?.is_empty(),
                "the input ends before --header-line"
            );
            input.consume(1);
        }
        let is_guessed = delimiter.is_none();
        let sample = sample(input)?;
        let delimiter = delimiter.map_or_else(|| layout::delimiter(sample), Ok)?;
        let key_column = self.key_column.as_deref();
        let sample = layout::rows(sample, delimiter);
        let title_rows = match self.header_line {
            Some(_) => 0,
            None => {
                let title_rows = layout::title_rows(&sample, key_column);
                ensure!(
                    2 * title_rows <= sample.len(),
                    "most lines have fewer cells than the last ones: put quotes around cells with a delimiter, or give the line of the header with --header-line"
                );
                title_rows
            }
        };
        let mut rows = Rows::new(delimiter);
        for _ in 0..title_rows {
            next_row(&mut rows, input)?;
        }
        let Some(row) = next_row(&mut rows, input)? else {
            return Ok((rows, None));
        };
        check_quotes(&row)?;
        let line = input.place.line;
        let is_key = |cell: &Vec<u8>| {
            key_column.is_some_and(|key| cell.trim_ascii().eq_ignore_ascii_case(key.as_bytes()))
        };
        ensure!(
            row.cells.iter().any(is_key) || !title::is_doubtful(&sample, title_rows),
            "the header can be line {first_line} ({first_text:?}), with names missing, or line {line} (which begins with {:?}), below a title: only if line {line} has the names of the columns, give --header-line {line}; otherwise add the missing names to line {first_line} of the file, and put quotes around cells with a delimiter",
            String::from_utf8_lossy(row.cells.first().map_or(&[][..], Vec::as_slice))
        );
        let header = Header::new(&row, line, key_column)?;
        if let (None, None, Some(number)) = (self.header_line, key_column, header.number()) {
            bail!(
                "the header has the number {number} as a name: add a line with the names of the columns, or confirm this one with --header-line {line}"
            );
        }
        if is_guessed {
            input.announce(match header.names().len() {
                1 => "No delimiter was found, so the table has one column.".to_owned(),
                _ => format!("{:?} is taken for the delimiter.", char::from(delimiter)),
            });
        }
        let names = header.names();
        if self.header_line.is_none() {
            input.announce(format_args!(
                "Line {line} is taken for the header: {names:?}"
            ));
        }
        if line > first_line {
            input.announce(format_args!(
                "Skipped {} line(s) above the header, from line {first_line} on: {first_text:?}",
                line - first_line
            ));
        }
        for guess in header.guesses(key_column) {
            input.announce(guess);
        }
        Ok((rows, Some(header)))
    }
}

/// Returns the first lines without consuming them.
fn sample(input: &mut Parsing) -> Result<&[u8]> {
    let (mut length, mut lines) = (0, 0);
    while lines < SAMPLE_LINES && length < SAMPLE_BYTES {
        let text = input.peek(length + 1)?;
        let Some(byte) = text.get(length) else { break };
        let is_end = |byte: &u8| matches!(byte, b'\r' | b'\n');
        lines += usize::from(is_end(byte) && !text[..length].last().is_none_or(is_end));
        length += 1;
    }
    Ok(&input.peek(length)?[..length])
}

/// Returns the start of the first line, for a message.
fn start_of_line(text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    let line = text.chars().take_while(|it| !matches!(it, '\r' | '\n'));
    line.take(SHOWN_CHARACTERS).collect()
}

/// Returns the next row that is not blank.
fn next_row(rows: &mut Rows, input: &mut Parsing) -> Result<Option<Row>> {
    loop {
        skip_line_ends(input)?;
        input.place = Place {
            line: input.line(),
            form: Form::Row,
        };
        match rows.next(input)? {
            Some(row) if row.filled() == 0 && !row.has_stray_quote => {}
            row => return Ok(row),
        }
    }
}

fn check_quotes(row: &Row) -> Result<()> {
    ensure!(
        !row.has_stray_quote,
        "a quote in the row is not closed, or text follows a closing quote: put quotes around the whole cell, and write a quote inside of it as \"\""
    );
    Ok(())
}
