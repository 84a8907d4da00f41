//! Counts the rows that were written, and warns about those that their columns do not hold.

use std::{collections::BTreeSet, ops::AddAssign, sync::Mutex};

use arrow_array::{
    Array, RecordBatch,
    cast::AsArray,
    types::{Int32Type, Int64Type},
};
use quipu_columnar::TableBuilder;
use quipu_options::ExportArgs;

/// A schema can have thousands of fields without a column.
const MAX_WARNINGS: usize = 20;
const MAX_SHOWN_CHARS: usize = 60;

/// Prints a line, unless this process has printed it before.
pub(crate) fn say_once(line: String) {
    static SAID: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if let Ok(mut said) = SAID.lock()
        && !said.contains(&line)
    {
        eprintln!("{line}");
        said.insert(line);
    }
}

/// Tells the user to run the command of this process for one topic, with more options.
pub(crate) fn command_with(args: &ExportArgs, more: &[&str]) -> String {
    let join = |words: &[&str]| shlex::try_join(words.iter().copied()).unwrap_or_default();
    let given: Vec<_> = std::env::args_os()
        .skip(1)
        .map(|it| it.to_string_lossy().into_owned())
        .collect();
    let may_be_secret = |it: &String| it.split_once("://").is_some_and(|it| it.1.contains('@'));
    if given.iter().any(may_be_secret) || !args.catalog.catalog_header.is_empty() {
        return format!("repeat the command with {}", join(more));
    }
    let (topics, options) =
        given.split_at(given.iter().take_while(|it| !it.starts_with('-')).count());
    let own = topics
        .iter()
        .enumerate()
        .filter(|it| it.0 == 0 || !args.more_topics.contains(it.1));
    let words = own.map(|it| it.1).chain(options).map(String::as_str);
    format!(
        "run `quipu {}`",
        join(&Vec::from_iter(words.chain(more.iter().copied())))
    )
}

/// Says which fields have lost their names or their types, and that times were taken for UTC.
pub(crate) fn note_doubts(topic: &str, table: &mut TableBuilder) {
    let mut warnings = table.take_warnings();
    if warnings.len() > MAX_WARNINGS {
        let more = warnings.drain(MAX_WARNINGS - 1..).count();
        warnings.push(format!(
            "{more} more fields have such a warning: see --print-schema"
        ));
    }
    for warning in warnings {
        say_once(format!("warning: topic {topic:?}: {warning}"));
    }
    if table.has_assumed_utc() {
        say_once(
            "note: times without a zone are taken for UTC; --time-zone names their zone".into(),
        );
    }
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) rows: usize,
    pub(crate) files: usize,
    pub(crate) bytes: usize,
    errors: usize,
    first_error: Option<String>,
    /// The number of rows that have a `_rest` but no error, and the start of the first such object.
    rests: (usize, Option<String>),
}

impl Report {
    pub(crate) fn count(&mut self, batch: &RecordBatch) {
        self.rows += batch.num_rows();
        let errors = batch["_error"].as_string::<i32>();
        let count = errors.len() - errors.null_count();
        self.errors += count;
        if count > 0 && self.first_error.is_none() {
            self.first_error = errors.iter().enumerate().find_map(|(row, error)| {
                let partition = batch["_partition"].as_primitive::<Int32Type>().value(row);
                let offset = batch["_offset"].as_primitive::<Int64Type>().value(row);
                Some(format!(
                    "partition {partition}, offset {offset}: {}",
                    error?
                ))
            });
        }
        let rests = batch["_rest"].as_string::<i32>();
        if rests.null_count() < rests.len() {
            let rows = rests.iter().zip(errors).filter(|it| it.1.is_none());
            let mut rests = rows.filter_map(|it| it.0).peekable();
            // Only the name of the first field is shown, because a value can be a secret.
            let name = rests.peek().and_then(|it| it.split('"').nth(1));
            let name = name.map(|it| format!("{it:.MAX_SHOWN_CHARS$}"));
            self.rests = (self.rests.0 + rests.count(), self.rests.1.take().or(name));
        }
    }

    pub(crate) fn warn_about_errors(&self) {
        if let Some(first) = &self.first_error {
            eprintln!(
                "warning: the column _error is set in {} of {} rows, for example at {first}",
                self.errors, self.rows
            );
        }
        if let (count, Some(name)) = &self.rests {
            eprintln!(
                "warning: {count} of {} rows have fields in the column _rest, for example {name:?}",
                self.rows
            );
        }
    }
}

impl AddAssign for Report {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.files += other.files;
        self.bytes += other.bytes;
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
        self.rests = (
            self.rests.0 + other.rests.0,
            self.rests.1.take().or(other.rests.1),
        );
    }
}
