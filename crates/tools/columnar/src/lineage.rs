//! What the versions of a schema have said about their fields.

use std::collections::BTreeMap;

use quipu_decode::{
    SchemaId,
    outline::{Field, Outline, Record},
};
use serde::{Deserialize, Serialize};

/// The other names and the defaults of fields, by the name of their record. An export stores them,
/// because a later version need not repeat an alias, and an earlier one lacks the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage(BTreeMap<String, Vec<Member>>);

/// One field in all versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Member {
    names: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    number: Option<u32>,
    /// The lowest id of a schema with a default, and the JSON of that default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    default: Option<(u32, String)>,
}

impl Member {
    fn is(&self, field: &Field) -> bool {
        let mut names = names_of(field);
        self.number == field.number
            && (self.number.is_some() || names.any(|it| self.names.contains(it)))
    }

    /// Returns the names that `record` has not given to another field than `own`.
    fn free_names<'a>(&'a self, record: &Record, own: &str) -> impl Iterator<Item = &'a str> {
        let is_taken =
            move |name: &str| name != own && record.fields.iter().any(|it| it.name == name);
        let names = self.names.iter().map(String::as_str);
        names.filter(move |it| !is_taken(it))
    }
}

fn names_of(field: &Field) -> impl Iterator<Item = &String> {
    [&field.name].into_iter().chain(&field.aliases)
}

/// Returns the JSON of a field's default, in the type of its column.
fn default_of(field: &Field) -> Option<String> {
    let json = field.default.as_ref()?;
    match field.outline.single() {
        Some(Outline::Coded(coded)) => coded.to_text(json).map(|it| format!("\"{it}\"")),
        _ => Some(json.clone()),
    }
}

fn has<T>(columns: &[(String, T)], name: &str) -> bool {
    columns.iter().any(|it| it.0 == name)
}

impl Lineage {
    /// Returns whether no field has another name or a default.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn learn(&mut self, outline: &Outline, id: Option<SchemaId>) {
        for branch in outline.branches() {
            match branch {
                Outline::List(item) => self.learn(item, id),
                Outline::Record(record) => {
                    for field in &record.fields {
                        self.learn_field(record, field, id);
                        self.learn(&field.outline, id);
                    }
                }
                _ => {}
            }
        }
    }

    fn learn_field(&mut self, record: &Record, field: &Field, id: Option<SchemaId>) {
        let default = id.map(SchemaId::get).zip(default_of(field));
        if field.aliases.is_empty() && field.number.is_none() && default.is_none() {
            return;
        }
        let members = self.0.entry(record.name.clone()).or_default();
        let at = members.iter().position(|it| it.is(field));
        let at = at.unwrap_or_else(|| {
            members.push(Member {
                names: Vec::new(),
                number: field.number,
                default: None,
            });
            members.len() - 1
        });
        let member = &mut members[at];
        for name in names_of(field) {
            if !member.names.contains(name) {
                member.names.push(name.clone());
            }
        }
        member.default = member.default.take().into_iter().chain(default).min();
    }

    fn members(&self, record: &Record) -> &[Member] {
        self.0.get(&record.name).map_or(&[], Vec::as_slice)
    }

    fn names<'a>(&'a self, record: &Record, field: &Field) -> impl Iterator<Item = &'a str> {
        let members = self.members(record).iter().filter(|it| it.is(field));
        members.flat_map(|it| it.free_names(record, &field.name))
    }

    /// Returns the name that was learned first.
    pub(crate) fn first_name<'a>(&'a self, record: &Record, field: &'a Field) -> &'a str {
        self.names(record, field).next().unwrap_or(&field.name)
    }

    /// Returns the name of a field's column. That is its own name, unless only another one exists.
    pub(crate) fn column<'a, T>(
        &'a self,
        record: &Record,
        field: &'a Field,
        columns: &[(String, T)],
    ) -> &'a str {
        let mut names = [&*field.name].into_iter().chain(self.names(record, field));
        names.find(|it| has(columns, it)).unwrap_or(&field.name)
    }

    /// Returns the column and the default of each field that only later schemas than `id` have.
    pub(crate) fn defaults<'a, T>(
        &'a self,
        record: &'a Record,
        id: Option<SchemaId>,
        columns: &'a [(String, T)],
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.members(record).iter().filter_map(move |member| {
            let (since, json) = member.default.as_ref()?;
            let is_later = id?.get() < *since && !record.fields.iter().any(|it| member.is(it));
            let column = member.free_names(record, "").find(|it| has(columns, it));
            Some((column.filter(|_| is_later)?, json.as_str()))
        })
    }
}
