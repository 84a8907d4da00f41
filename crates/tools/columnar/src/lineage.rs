//! What the versions of a schema have said about their fields.

use std::collections::BTreeMap;

use quipu_decode::{
    SchemaId,
    outline::{Field, Outline, Record},
};
use serde::{Deserialize, Serialize};

use crate::names::numbered;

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
    /// The highest id of a schema that has renamed the field, and the name in that schema.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    renamed: Option<(u32, String)>,
    /// The id of the schema from which this field has a former name of another field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    since: Option<u32>,
}

impl Member {
    fn has(&self, name: &str) -> bool {
        self.names.iter().any(|it| it == name)
    }

    fn newest_name(&self) -> Option<&String> {
        self.renamed.as_ref().map(|it| &it.1).or(self.names.first())
    }
}

/// The fields of one record in all versions.
#[derive(Clone, Copy)]
struct Members<'a>(&'a [Member]);

impl Members<'_> {
    /// Returns the position of a field of the schema `id`. An alias means the name's first field.
    fn find(self, field: &Field, id: Option<SchemaId>) -> Option<usize> {
        let members = self
            .0
            .iter()
            .enumerate()
            .filter(|it| it.1.number == field.number);
        let exists = |it: &Member| it.since <= id.map(SchemaId::get).or(Some(u32::MAX));
        let named = |name: &str| {
            let all = members.clone().filter(|it| exists(it.1));
            let all = all.filter(|it| field.number.is_some() || it.1.has(name));
            all.max_by_key(|it| it.1.since).map(|it| it.0)
        };
        names_of(field).find_map(|it| named(it))
    }

    /// Returns the fields that have had a name, from the first one. A new number alone makes no
    /// other field, because that is how Protobuf changes a type.
    fn rivals(self, name: &str) -> Vec<usize> {
        let mut rivals: Vec<_> = (0..self.0.len())
            .filter(|it| self.0[*it].has(name))
            .collect();
        if rivals.iter().all(|it| self.0[*it].names.len() == 1) {
            rivals.clear();
        }
        rivals.sort_by_key(|at| {
            (
                self.0[*at].since,
                self.0[*at].names.iter().position(|it| it == name),
            )
        });
        rivals
    }

    /// Returns the name of the column of the field at a position. No other field gets it.
    fn column(self, at: usize, own: &str, exists: &dyn Fn(&str) -> bool) -> String {
        let is_unique = |name: &&str| self.rivals(name).len() < 2;
        let names = |at: usize| self.0[at].names.iter().map(String::as_str);
        let has_unique_column = |at: &usize| names(*at).filter(is_unique).any(exists);
        let key = |name: &str| {
            let earlier: Vec<_> = self
                .rivals(name)
                .into_iter()
                .take_while(|it| *it != at)
                .collect();
            let second = numbered(name, earlier.len() + 1);
            match earlier.is_empty() || (!exists(&second) && earlier.iter().all(has_unique_column))
            {
                true => name.to_owned(),
                false => second,
            }
        };
        let unique = [own]
            .into_iter()
            .chain(names(at))
            .filter(is_unique)
            .map(str::to_owned);
        let found = unique.chain(names(at).map(key)).find(|it| exists(it));
        found.unwrap_or_else(|| key(self.0[at].newest_name().map_or(own, String::as_str)))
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
                    // A field that keeps a former name comes before a new field with that name.
                    let mut fields = Vec::from_iter(&record.fields);
                    fields.sort_by_key(|it| it.aliases.is_empty());
                    for field in fields {
                        self.learn_field(record, field, id);
                        self.learn(&field.outline, id);
                    }
                }
                _ => {}
            }
        }
    }

    fn learn_field(&mut self, record: &Record, field: &Field, id: Option<SchemaId>) {
        let (members, number) = (self.members(record), id.map_or(0, SchemaId::get));
        let found = members.find(field, id);
        let is_owner = |other: &Field, at: usize| {
            let is_newest = members.0[at].newest_name() == Some(&other.name);
            (is_newest || other.aliases.contains(&field.name))
                && members.find(other, id) == Some(at)
        };
        let mut others = record.fields.iter().filter(|it| it.name != field.name);
        let is_newcomer = field.aliases.is_empty()
            && field.number.is_none()
            && found.is_some_and(|at| {
                members.0[at].names.len() > 1 && others.any(|it| is_owner(it, at))
            });
        let default = id.map(SchemaId::get).zip(default_of(field));
        if !is_newcomer && field.aliases.is_empty() && field.number.is_none() && default.is_none() {
            return;
        }
        let members = self.0.entry(record.name.clone()).or_default();
        let at = found.filter(|_| !is_newcomer).unwrap_or_else(|| {
            members.push(Member {
                names: Vec::new(),
                number: field.number,
                default: None,
                renamed: None,
                since: is_newcomer.then_some(number),
            });
            members.len() - 1
        });
        let member = &mut members[at];
        for name in names_of(field) {
            if !member.has(name) {
                member.names.push(name.clone());
                if member.names.len() > 1 {
                    member.renamed = member
                        .renamed
                        .take()
                        .max(Some((number, field.name.clone())));
                }
            }
        }
        member.default = member.default.take().into_iter().chain(default).min();
    }

    fn members(&self, record: &Record) -> Members<'_> {
        Members(self.0.get(&record.name).map_or(&[], Vec::as_slice))
    }

    /// Returns all names of a field of the schema `id`.
    pub(crate) fn names(
        &self,
        record: &Record,
        field: &Field,
        id: Option<SchemaId>,
    ) -> Vec<String> {
        let members = self.members(record);
        let found = members.find(field, id);
        found.map_or_else(
            || vec![field.name.clone()],
            |at| members.0[at].names.clone(),
        )
    }

    /// Returns the name of a field's column. A field without one takes its newest name.
    pub(crate) fn column<T>(
        &self,
        record: &Record,
        field: &Field,
        id: Option<SchemaId>,
        columns: &[(String, T)],
    ) -> String {
        let members = self.members(record);
        match members.find(field, id) {
            Some(at) => members.column(at, &field.name, &|name| {
                columns.iter().any(|it| it.0 == name)
            }),
            None => field.name.clone(),
        }
    }

    /// Returns the position of the column and the default of each field that only later schemas
    /// than `id` have.
    pub(crate) fn defaults<T>(
        &self,
        record: &Record,
        id: Option<SchemaId>,
        columns: &[(String, T)],
    ) -> Vec<(usize, &str)> {
        let members = self.members(record);
        let present: Vec<_> = record
            .fields
            .iter()
            .filter_map(|it| members.find(it, id))
            .collect();
        let position = |name: &str| columns.iter().position(|it| it.0 == name);
        let missing = members
            .0
            .iter()
            .enumerate()
            .filter(|it| !present.contains(&it.0));
        let defaults = missing.filter_map(|(at, member)| {
            let (_, json) = member
                .default
                .as_ref()
                .filter(|it| id.is_some_and(|id| id.get() < it.0))?;
            let column = members.column(at, member.newest_name()?, &|it| position(it).is_some());
            Some((position(&column)?, json.as_str()))
        });
        defaults.collect()
    }
}
