//! The names of the columns of fields.
//!
//! A name depends only on the fields before it, so it stays when a schema grows.

use std::collections::HashSet;

/// The names that every table uses. Query engines add `partition` from the name of a directory.
const RESERVED_NAMES: [&str; 10] = [
    "_partition",
    "_offset",
    "_timestamp",
    "_key",
    "_headers",
    "_rest",
    "_value",
    "_error",
    "_tombstone",
    "partition",
];

/// Returns the name of each field's column. Most query engines ignore case, so the names differ in
/// more than that.
pub(crate) fn column_names<T>(fields: &[(String, T)], is_table: bool) -> Vec<String> {
    let reserved = RESERVED_NAMES.into_iter().filter(|_| is_table).chain([""]);
    let mut taken: HashSet<_> = reserved.map(str::to_owned).collect();
    let claim = |(field, _): &(String, _)| {
        let (mut name, mut number) = (field.clone(), 1);
        while !taken.insert(name.to_lowercase()) {
            number += 1;
            name = numbered(field, number);
        }
        name
    };
    fields.iter().map(claim).collect()
}

/// Returns the name for the second or a later field that wants `name`.
pub(crate) fn numbered(name: &str, number: usize) -> String {
    format!("{name}__{number}")
}

/// Returns the path of a field in the object at `parent`, which is empty for a whole value.
pub(crate) fn path_of(parent: &str, name: &str) -> String {
    match parent {
        "" => name.to_owned(),
        _ => format!("{parent}.{name}"),
    }
}
