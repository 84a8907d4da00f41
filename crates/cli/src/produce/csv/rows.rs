//! Splits CSV into rows of cells.

use std::io::BufRead;

use anyhow::{Result, ensure};
use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use crate::produce::MAX_RECORD_BYTES;

/// The limit of a spreadsheet.
const MAX_CELLS: usize = 16_384;

#[derive(Clone, Copy, Debug)]
pub(super) enum Quoting {
    Bare,
    /// The parser has removed the quotes, and has kept the spaces after them.
    Quoted {
        spaces_after: usize,
    },
}

#[derive(Debug, Default)]
pub(super) struct Row {
    pub(super) cells: Vec<Vec<u8>>,
    /// One for each cell.
    pub(super) quotings: Vec<Quoting>,
    /// Whether a quote is not closed, or is closed in the middle of a cell.
    pub(super) has_stray_quote: bool,
    /// The size of the empty lines and rows above it. Only the rows of a sample have it.
    pub(super) gap_bytes: usize,
}

impl Row {
    /// Returns the number of cells that are not blank.
    pub(super) fn filled(&self) -> usize {
        self.cells.iter().filter(|cell| !is_blank(cell)).count()
    }

    /// Returns the number of cells up to the last one that is not blank.
    pub(super) fn width(&self) -> usize {
        let last = self.cells.iter().rposition(|cell| !is_blank(cell));
        last.map_or(0, |last| last + 1)
    }

    /// Returns whether the writer has put spaces around all delimiters.
    pub(super) fn is_padded(&self) -> bool {
        let cells = &self.cells[..self.width()];
        let is_padded = |pair: &[Vec<u8>]| pair[0].ends_with(b" ") || pair[1].starts_with(b" ");
        cells.len() > 1 && cells.windows(2).all(is_padded)
    }
}

/// Some Windows programs end a file with Ctrl-Z.
pub(super) fn is_blank(cell: &[u8]) -> bool {
    matches!(cell.trim_ascii(), b"" | b"\x1a")
}

pub(super) struct Rows {
    reader: Reader,
    delimiter: u8,
}

impl Rows {
    pub(super) fn new(delimiter: u8) -> Self {
        let reader = ReaderBuilder::new().delimiter(delimiter).build();
        Self { reader, delimiter }
    }

    /// Reads the next row. Call [`skip_line_ends`] first.
    pub(super) fn next(&mut self, input: &mut impl BufRead) -> Result<Option<Row>> {
        let (mut row, mut cell) = (Row::default(), Vec::new());
        let (mut bytes, mut quotes) = (0, 0);
        // The spaces after the last other character of the cell.
        let (mut ends_with_quote, mut spaces) = (false, 0);
        let mut output = [0; 1024];
        loop {
            let text = input.fill_buf()?;
            let (result, read, written) = self.reader.read_field(text, &mut output);
            quotes += count_quotes(&text[..read]);
            let is_text = |byte: &&u8| **byte != self.delimiter && !is_blank(&[**byte]);
            if let Some(last) = text[..read].iter().rfind(is_text) {
                ends_with_quote = *last == b'"';
            }
            for byte in text[..read]
                .iter()
                .filter(|it| ![self.delimiter, b'\r', b'\n'].contains(it))
            {
                spaces = if is_blank(&[*byte]) { spaces + 1 } else { 0 };
            }
            input.consume(read);
            cell.extend_from_slice(&output[..written]);
            bytes += read;
            ensure!(
                bytes <= MAX_RECORD_BYTES && row.cells.len() < MAX_CELLS,
                "the row has more than {MAX_RECORD_BYTES} bytes or {MAX_CELLS} cells: check that each quote is closed"
            );
            match result {
                ReadFieldResult::InputEmpty | ReadFieldResult::OutputFull => {}
                ReadFieldResult::End => return Ok(None),
                ReadFieldResult::Field { record_end } => {
                    // The library accepts any quotes, and would join the rows after a stray one.
                    let kept = count_quotes(&cell);
                    let is_enclosed = quotes == 2 * kept + 2 && ends_with_quote;
                    row.has_stray_quote |= quotes != kept && !is_enclosed;
                    row.quotings.push(match is_enclosed {
                        true => Quoting::Quoted {
                            spaces_after: spaces,
                        },
                        false => Quoting::Bare,
                    });
                    row.cells.push(std::mem::take(&mut cell));
                    quotes = 0;
                    if record_end {
                        return Ok(Some(row));
                    }
                }
            }
        }
    }
}

/// Moves to the start of the next row, so that the caller knows its line.
pub(super) fn skip_line_ends(input: &mut impl BufRead) -> Result<()> {
    while let Some(b'\r' | b'\n') = input.fill_buf()?.first() {
        input.consume(1);
    }
    Ok(())
}

fn count_quotes(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| **byte == b'"').count()
}
