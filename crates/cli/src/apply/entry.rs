//! The tables of a TOML file, with the line of each value.

use std::collections::{BTreeMap, HashMap};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quipu_model::units::parse_setting_value;
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};

/// A key with its value.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) key: String,
    pub(super) line: usize,
    value: Value,
}

/// Numbers and Booleans are text too, because the parsers of the command line read them.
#[derive(Debug)]
enum Value {
    Text(String),
    List(Vec<Field>),
    Table(Vec<Field>),
}

/// The positions of the line breaks in a text.
struct Lines(Vec<usize>);

impl Lines {
    fn at(&self, position: usize) -> usize {
        self.0.partition_point(|it| *it < position) + 1
    }

    fn table(&self, table: &DeTable<'_>) -> Vec<Field> {
        let fields = table.iter();
        let fields = fields.map(|(key, value)| self.field(key.get_ref(), key.span().start, value));
        let mut fields: Vec<_> = fields.collect();
        fields.sort_by_key(|field| field.line);
        fields
    }

    fn field(&self, key: &str, position: usize, value: &Spanned<DeValue<'_>>) -> Field {
        let value = match value.get_ref() {
            DeValue::String(text) => Value::Text(text.to_string()),
            DeValue::Integer(number) => {
                let parsed = i128::from_str_radix(number.as_str(), number.radix());
                Value::Text(parsed.map_or_else(|_| number.to_string(), |it| it.to_string()))
            }
            DeValue::Float(number) => Value::Text(number.to_string()),
            DeValue::Boolean(flag) => Value::Text(flag.to_string()),
            DeValue::Datetime(time) => Value::Text(time.to_string()),
            DeValue::Array(items) => {
                let items = items.iter().map(|it| self.field(key, it.span().start, it));
                Value::List(items.collect())
            }
            DeValue::Table(table) => Value::Table(self.table(table)),
        };
        Field {
            key: key.to_owned(),
            line: self.at(position),
            value,
        }
    }
}

/// Returns the top-level keys of a file.
pub(super) fn parse(text: &str) -> Result<Vec<Field>> {
    let lines = Lines(text.match_indices('\n').map(|it| it.0).collect());
    // The parser's own message quotes the line, and a wrong path can lead to a file with secrets.
    let table = DeTable::parse(text).map_err(|error| {
        let line = lines.at(error.span().map_or(0, |span| span.start));
        anyhow!("line {line} is not valid TOML: {}", error.message())
    })?;
    Ok(lines.table(table.get_ref()))
}

impl Field {
    /// Names the field in an error.
    pub(super) fn place(&self) -> String {
        let key: String = self.key.chars().take(64).collect();
        format!("line {}: {key}", self.line)
    }

    /// Returns the items of a list. Any other value is its own only item.
    pub(super) fn items(&self) -> &[Field] {
        match &self.value {
            Value::List(items) => items,
            _ => std::slice::from_ref(self),
        }
    }

    /// Returns the texts that a key has in this table, or in this list of tables.
    pub(super) fn texts_mut(&mut self, key: &str) -> Vec<&mut String> {
        match &mut self.value {
            Value::Text(text) if self.key == key => vec![text],
            Value::Text(_) => Vec::new(),
            Value::List(fields) | Value::Table(fields) => {
                fields.iter_mut().flat_map(|it| it.texts_mut(key)).collect()
            }
        }
    }

    pub(super) fn parse<T>(&self, parse: impl Fn(&str) -> Result<T>) -> Result<T> {
        let parsed = self.text().and_then(parse);
        parsed.with_context(|| self.place())
    }

    fn text(&self) -> Result<&str> {
        match &self.value {
            Value::Text(text) => Ok(text),
            _ => bail!("use a single value, not a list or a table"),
        }
    }

    /// Returns the items of a list, separated by commas.
    pub(super) fn joined(&self) -> Result<String> {
        let items = self.items().iter().map(Field::text);
        let items: Result<Vec<_>> = items.collect();
        Ok(items.with_context(|| self.place())?.join(","))
    }
}

/// The value of a setting of a topic or a queue.
#[derive(Clone, Debug)]
pub(super) struct Setting {
    pub(super) value: String,
    pub(super) line: usize,
}

pub(super) type Settings = BTreeMap<String, Setting>;

pub(super) fn add_setting(settings: &mut Settings, name: &str, setting: Setting) -> Result<()> {
    let line = setting.line;
    match settings.insert(name.to_owned(), setting) {
        Some(other) => bail!(
            "line {line}: line {} sets {name} too: remove one of them",
            other.line
        ),
        None => Ok(()),
    }
}

/// Returns the settings whose values differ from those in `before`.
pub(super) fn changes(
    settings: &Settings,
    before: &HashMap<String, String>,
) -> HashMap<String, String> {
    let all = settings.iter();
    let changed = all.filter(|(name, it)| before.get(*name) != Some(&it.value));
    let changed = changed.map(|(name, it)| (name.clone(), it.value.clone()));
    changed.collect()
}

/// A table such as `[[topic]]`.
#[derive(Debug)]
pub(super) struct Entry<'a> {
    pub(super) line: usize,
    fields: BTreeMap<&'static str, &'a Field>,
}

impl<'a> Entry<'a> {
    /// Fails if the table has another key than those in `keys`. An underscore counts as a hyphen.
    pub(super) fn new(table: &'a Field, keys: &[&'static str]) -> Result<Self> {
        let Value::Table(given) = &table.value else {
            bail!("{} is not a table: write [[{}]]", table.place(), table.key);
        };
        let mut fields = BTreeMap::new();
        for field in given {
            let name = field.key.replace('_', "-");
            let Some(key) = keys.iter().find(|key| **key == name) else {
                let (place, keys) = (field.place(), keys.join(", "));
                bail!("{place} is unknown: the keys of {} are {keys}", table.key);
            };
            let is_new = fields.insert(*key, field).is_none();
            ensure!(is_new, "{} is set twice", field.place());
        }
        let line = table.line;
        Ok(Self { line, fields })
    }

    pub(super) fn field(&self, key: &str) -> Option<&'a Field> {
        self.fields.get(key).copied()
    }

    pub(super) fn items(&self, key: &str) -> &'a [Field] {
        self.field(key).map_or(&[], Field::items)
    }

    pub(super) fn get<T>(&self, key: &str, parse: impl Fn(&str) -> Result<T>) -> Result<Option<T>> {
        self.field(key).map(|field| field.parse(parse)).transpose()
    }

    pub(super) fn require<T>(&self, key: &str, parse: impl Fn(&str) -> Result<T>) -> Result<T> {
        let value = self.get(key, parse)?;
        value.with_context(|| format!("line {}: the key {key} is missing", self.line))
    }

    pub(super) fn flag(&self, key: &str) -> Result<bool> {
        let flag = self.get(key, |text| text.parse().ok().context("use true or false"))?;
        Ok(flag == Some(true))
    }

    pub(super) fn count(&self, key: &str, max: u32) -> Result<Option<u32>> {
        self.get(key, |text| {
            let count = text.parse().ok().filter(|it| (1..=max).contains(it));
            count.with_context(|| format!("use a whole number from 1 to {max}"))
        })
    }

    /// Returns the table `config`, in which durations and sizes can have a unit.
    pub(super) fn settings(&self) -> Result<Settings> {
        let mut settings = Settings::new();
        if let Some(config) = self.field("config") {
            let Value::Table(fields) = &config.value else {
                bail!(
                    "{} is not a table: write config.NAME = VALUE",
                    config.place()
                );
            };
            flatten("", fields, &mut settings)?;
        }
        Ok(settings)
    }
}

/// TOML reads a name with dots as nested tables, unless it is in quotes.
fn flatten(prefix: &str, fields: &[Field], settings: &mut Settings) -> Result<()> {
    for field in fields {
        let (name, line) = (format!("{prefix}{}", field.key), field.line);
        if let Value::Table(nested) = &field.value {
            flatten(&format!("{name}."), nested, settings)?;
            continue;
        }
        let value = parse_setting_value(&name, field.joined()?.trim());
        let value = value.map_err(|cause| anyhow!("line {line}: {name}: {cause}"))?;
        add_setting(settings, &name, Setting { value, line })?;
    }
    Ok(())
}
