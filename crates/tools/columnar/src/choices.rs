//! Pins columns and omits fields, as the user has chosen.

use std::collections::BTreeSet;

use jiter::{Jiter, JiterResult, Peek};
use quipu_decode::outline::Outline;

use crate::{
    description::Description,
    names::path_of,
    object::{key, next_text},
    rules::Rules,
    schema::{Fields, Scalar, Schema, Type},
};

/// The error of [`Schema::pin`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidColumn(String);

impl Rules {
    /// Appends the next value without its omitted fields.
    pub(crate) fn filter(
        &self,
        json: &mut Jiter<'_>,
        path: &str,
        out: &mut String,
    ) -> JiterResult<()> {
        let is_inside = |it: &String| it.strip_prefix(path).is_some_and(|it| it.starts_with('.'));
        match json.peek()? {
            _ if !path.is_empty() && !self.omitted.iter().any(is_inside) => {
                out.push_str(next_text(json)?)
            }
            Peek::Object => {
                out.push('{');
                let (start, mut next) = (out.len(), json.known_object()?);
                while let Some(name) = next {
                    let path = path_of(path, name);
                    if self.omitted.contains(&path) {
                        json.next_skip()?;
                    } else {
                        out.extend((out.len() > start).then_some(','));
                        out.push_str(&key(name));
                        // The depth of an object with an empty name would have no limit.
                        match path.is_empty() {
                            true => out.push_str(next_text(json)?),
                            false => self.filter(json, &path, out)?,
                        }
                    }
                    next = json.next_key()?;
                }
                out.push('}');
            }
            Peek::Array => {
                // This checks the depth, which the path does not limit.
                json.clone().next_skip()?;
                out.push('[');
                let mut next = json.known_array()?;
                while next.is_some() {
                    self.filter(json, path, out)?;
                    next = json.array_step()?;
                    out.extend(next.map(|_| ','));
                }
                out.push(']');
            }
            _ => out.push_str(next_text(json)?),
        }
        Ok(())
    }
}

impl Schema {
    /// Fixes the type of a column. `choice` is `PATH` or `PATH=TYPE`. The type of a list is that of
    /// its items. Without a type, a column of numbers still widens for other numbers.
    ///
    /// # Errors
    /// Returns an error if there is no such type, or no such column and no object for it.
    pub fn pin(&mut self, choice: &str) -> Result<(), InvalidColumn> {
        let (path, wanted) = match choice.rsplit_once('=') {
            Some((path, name)) if self.column_mut(choice).is_none() => (
                path,
                Some(Type::Scalar(name.parse().map_err(InvalidColumn)?)),
            ),
            _ => (choice, None),
        };
        let missing = || {
            InvalidColumn(format!(
                "the field {path:?} has no column: see --print-schema"
            ))
        };
        let widens = wanted.is_none()
            && matches!(self.column_mut(path), Some(Type::Scalar(it)) if it.is_number());
        match (self.column_mut(path), wanted) {
            (Some(column), Some(wanted)) => *column = wanted,
            (Some(_), None) => {}
            (None, None) => return Err(missing()),
            (None, Some(wanted)) => match path.rsplit_once('.') {
                None => self.fields.push((path.to_owned(), wanted)),
                Some((parent, name)) => match self.column_mut(parent) {
                    Some(Type::Struct(fields)) => fields.push((name.to_owned(), wanted)),
                    _ => return Err(missing()),
                },
            },
        }
        self.rules.pinned.insert(path.to_owned());
        match widens {
            true => self.rules.widening.insert(path.to_owned()),
            false => self.rules.widening.remove(path),
        };
        Ok(())
    }

    /// Returns whether a field has a column, or can be inside of a column of JSON text.
    pub fn may_have(&self, path: &str) -> bool {
        may_have(&self.fields, path)
    }

    /// Removes the columns of the omitted fields.
    pub fn drop_omitted(&mut self) {
        prune(&mut self.fields, "", &self.rules.omitted);
    }

    /// Notes the names and the defaults of a writer's schema. An omitted field stays so under each
    /// of its names.
    pub(crate) fn learn(&mut self, description: &Description) {
        self.lineage.learn(&description.row, description.id);
        if !self.rules.omitted.is_empty() {
            self.omit_aliases(&description.row, description, "");
        }
    }

    fn omit_aliases(&mut self, outline: &Outline, description: &Description, parent: &str) {
        if let Some(item) = outline.item() {
            self.omit_aliases(item, description, parent);
        }
        for record in outline.records() {
            for field in &record.fields {
                let names = self.lineage.names(record, field, description.id);
                let paths: Vec<_> = names.iter().map(|it| path_of(parent, it)).collect();
                let rest_of = |omitted: &String| {
                    let mut rests = paths.iter().filter_map(|it| omitted.strip_prefix(it));
                    rests
                        .find(|it| it.is_empty() || it.starts_with('.'))
                        .map(str::to_owned)
                };
                for rest in Vec::from_iter(self.rules.omitted.iter().filter_map(rest_of)) {
                    self.rules
                        .omitted
                        .extend(paths.iter().map(|it| format!("{it}{rest}")));
                }
                for path in paths {
                    let inside = format!("{path}.");
                    if self.rules.omitted.iter().any(|it| it.starts_with(&inside)) {
                        self.omit_aliases(&field.outline, description, &path);
                    }
                }
            }
        }
    }
}

fn may_have(fields: &Fields, path: &str) -> bool {
    fields.iter().any(|(name, column)| {
        let rest = path.strip_prefix(name.as_str());
        let inner = rest.and_then(|it| it.strip_prefix('.'));
        rest == Some("") || inner.is_some_and(|it| may_contain(column, it))
    })
}

fn may_contain(column: &Type, path: &str) -> bool {
    match column {
        Type::List(item) => may_contain(item, path),
        Type::Struct(fields) => may_have(fields, path),
        Type::Scalar(scalar) => *scalar == Scalar::Json,
    }
}

/// An object that loses all its columns loses its own too.
pub(crate) fn prune(fields: &mut Fields, parent: &str, omitted: &BTreeSet<String>) {
    fields.retain_mut(|(name, column)| {
        let path = path_of(parent, name);
        match column.innermost() {
            _ if omitted.contains(&path) => false,
            Type::Struct(fields) => {
                prune(fields, &path, omitted);
                !fields.is_empty()
            }
            _ => true,
        }
    });
}
