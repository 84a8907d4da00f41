//! Finds the delimiter and the header in the first rows of a table.

use std::collections::BTreeMap;

use anyhow::{Result, bail};

use super::rows::{Row, Rows, is_blank};

const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// Returns the rows of a sample that are not blank.
pub(super) fn rows(sample: &[u8], delimiter: u8) -> Vec<Row> {
    let (mut reader, mut rows) = (Rows::new(delimiter), Vec::new());
    let (mut rest, mut gap_start) = (sample, 0);
    loop {
        while let [b'\r' | b'\n', after @ ..] = rest {
            rest = after;
        }
        let gap_bytes = sample.len() - rest.len() - gap_start;
        let Ok(Some(row)) = reader.next(&mut rest) else {
            return rows;
        };
        if row.filled() > 0 {
            rows.push(Row { gap_bytes, ..row });
            let end = sample.len() - rest.len();
            // The reader stops inside of a CRLF.
            gap_start = end + usize::from(sample[end - 1..].starts_with(b"\r\n"));
        }
    }
}

/// Returns the delimiter that splits the most rows into the same number of cells. One row among
/// several is not enough, because the text in a single column can contain it too.
pub(super) fn delimiter(sample: &[u8]) -> Result<u8> {
    let score = |delimiter| {
        let mut counts = BTreeMap::new();
        let rows = rows(sample, delimiter);
        for row in rows.iter().filter(|row| row.cells.len() > 1) {
            *counts.entry(row.cells.len()).or_insert(0) += 1;
        }
        let is_common = 2 * counts.values().sum::<usize>() > rows.len();
        let best = counts.into_iter().map(|(cells, rows)| (rows, cells)).max();
        best.filter(|(rows, _)| is_common || *rows > 1)
    };
    let mut scores = DELIMITERS.map(|delimiter| (score(delimiter), delimiter));
    scores.sort_unstable();
    match scores {
        [.., (None, _)] => Ok(b','),
        [.., (second, other), (first, best)] if first == second => bail!(
            "both {:?} and {:?} can be the delimiter: choose one with --delimiter",
            char::from(other),
            char::from(best)
        ),
        [.., (_, best)] => Ok(best),
    }
}

/// Returns the number of rows above the header. A title fills at most half of the columns.
pub(super) fn title_rows(rows: &[Row], key_column: Option<&str>) -> usize {
    let mut widths: Vec<_> = rows.iter().map(Row::width).collect();
    widths.sort_unstable();
    // A few rows with too many cells must not turn the header into a title.
    let width = widths.get(widths.len() * 3 / 4).copied().unwrap_or(0);
    // The column with the index of a data frame has no name.
    let named = |row: &Row| {
        row.filled() + usize::from(is_blank(&row.cells[0]) && row.filled() + 1 == width)
    };
    let is_wide = |row: &Row| 2 * named(row) > width;
    let has_key = |row: &Row| {
        let mut cells = row.cells.iter();
        key_column.is_some_and(|key| cells.any(|cell| cell.trim_ascii() == key.as_bytes()))
    };
    let first_wide = rows.iter().position(is_wide).unwrap_or(0);
    // The name of the key settles it, unless that would skip a row with all columns.
    let first_full = rows.iter().position(|row| named(row) >= width);
    let with_key = rows.iter().position(|row| has_key(row) && is_wide(row));
    // A row with notes at its side is wider than the header above it and than most rows below.
    let below = rows.get(first_wide + 1..).unwrap_or_default();
    let narrow_header = rows[..first_wide].iter().position(|row| {
        let alike = below.iter().filter(|it| it.width() == row.width());
        row.filled() > 1 && 2 * alike.count() > below.len()
    });
    with_key
        .filter(|at| first_full.is_none_or(|full| *at <= full))
        .or(narrow_header)
        .unwrap_or(first_wide)
}
