//! Tells a title above a header from the start of the table itself.
//!
//! `Sales,,` above `name,city,role` has the same form as `name,,` above `ada,london,admin`. Only
//! the meaning of the words differs, and a wrong guess would make a row of data the header. So the
//! form of the file must show that a line is a title, or else the user has to say so.

use super::rows::{Row, is_blank};

/// Returns whether the first `count` rows can be the start of the table: a header with missing
/// names, or the one of a single column with cells such as `Doe, Jane`.
pub(super) fn is_doubtful(rows: &[Row], count: usize) -> bool {
    let Some((above, [header, below @ ..])) = rows.split_at_checked(count) else {
        return false;
    };
    let is_comment =
        |row: &&Row| row.cells[0].starts_with(b"#") && row.cells.len() < header.width();
    let titles: Vec<_> = above.iter().filter(|row| !is_comment(row)).collect();
    if titles.is_empty() {
        return false;
    }
    // Some programs write an empty line after each row.
    let is_set_apart = below.iter().any(|row| row.gap_bytes < header.gap_bytes);
    let may_lack_names = titles.iter().any(|row| row.cells.len() > 1);
    let may_be_one_column = header.is_padded() || (header.width() == 2 && titles.len() > 1);
    has_only_names(titles[0]) || (!is_set_apart && (may_lack_names || may_be_one_column))
}

/// Nobody writes a title as `name` or `order_id`.
fn has_only_names(row: &Row) -> bool {
    let mut bytes = row.cells.iter().filter(|cell| !is_blank(cell)).flatten();
    bytes.all(|byte| matches!(byte, b'a'..=b'z' | b'_'))
}
