//! Reads the keywords whose values are not schemas.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::model::{Bound, Constant, Count, Plain, Types};
use crate::input::Checks;

/// The draft that a document names in `$schema`.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Draft {
    Four,
    Six,
    Seven,
    /// 2019-09, 2020-12, or none. All keywords count.
    Later,
}

impl Draft {
    pub(super) fn of(document: &Value) -> Self {
        match document.get("$schema").and_then(Value::as_str) {
            Some(name) if name.contains("/draft-07") => Self::Seven,
            Some(name) if name.contains("/draft-06") => Self::Six,
            Some(name) if name.contains("/draft-0") => Self::Four,
            _ => Self::Later,
        }
    }

    /// Up to draft 7, a `$ref` hides the keywords beside it, and `id` stands for `$id`.
    pub(super) fn is_old(self) -> bool {
        self <= Self::Seven
    }

    /// A keyword that validators ignore promises nothing about the values of a writer.
    fn enforces(self, keyword: &str) -> bool {
        match keyword {
            "const" | "contains" | "propertyNames" => self >= Self::Six,
            "if" => self >= Self::Seven,
            "dependentRequired"
            | "dependentSchemas"
            | "minContains"
            | "maxContains"
            | "prefixItems"
            | "unevaluatedItems"
            | "unevaluatedProperties" => !self.is_old(),
            _ => true,
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Keywords<'a> {
    pub(super) all: &'a Map<String, Value>,
    pub(super) draft: Draft,
    pub(super) checks: Checks,
}

impl<'a> Keywords<'a> {
    pub(super) fn value(self, keyword: &str) -> Option<&'a Value> {
        (self.all.get(keyword)).filter(|_| self.draft.enforces(keyword))
    }

    /// Lenient checks ignore a keyword whose value `read` does not accept.
    pub(super) fn get<T>(
        self,
        keyword: &str,
        expected: &str,
        read: fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(value) = self.value(keyword) else {
            return Ok(None);
        };
        match read(value) {
            None if self.checks == Checks::Strict => {
                Err(format!("{keyword:?} must be {expected}, but is {value}"))
            }
            value => Ok(value),
        }
    }

    pub(super) fn has(self, keyword: &str) -> bool {
        self.value(keyword).is_some()
    }

    pub(super) fn string(self, keyword: &str) -> Result<Option<&'a str>, String> {
        self.get(keyword, "a string", Value::as_str)
    }

    pub(super) fn entries(self, keyword: &str) -> Result<Vec<(&'a String, &'a Value)>, String> {
        Ok(self
            .get(keyword, "an object", Value::as_object)?
            .into_iter()
            .flatten()
            .collect())
    }

    pub(super) fn count(self, min: &str, max: &str) -> Result<Count, String> {
        let get = |keyword| {
            self.get(keyword, "an integer of at least 0", |value| {
                value
                    .as_f64()
                    .filter(|it| *it >= 0.0 && it.fract() == 0.0)
                    .map(|it| it as usize)
            })
        };
        Ok(Count {
            min: get(min)?.unwrap_or(0),
            max: get(max)?,
        })
    }

    /// Returns the constraints, without those on the items and properties.
    pub(super) fn plain(self) -> Result<Box<Plain>, String> {
        let positive = |value: &Value| value.as_f64().filter(|it| *it > 0.0);
        let mut plain = Box::new(Plain {
            types: self
                .get("type", "one or more of JSON's types", types)?
                .unwrap_or_default(),
            values: self.values()?,
            lower: self.bound("minimum", "exclusiveMinimum", -1.0)?,
            upper: self.bound("maximum", "exclusiveMaximum", 1.0)?,
            multiple_of: self.get("multipleOf", "a positive number", positive)?,
            length: self.count("minLength", "maxLength")?,
            pattern: self.string("pattern")?.map(str::to_owned),
            ..Plain::default()
        });
        plain.array.count = self.count("minItems", "maxItems")?;
        plain.array.is_unique = self.get("uniqueItems", "a boolean", Value::as_bool)? == Some(true);
        plain.object.count = self.count("minProperties", "maxProperties")?;
        plain.object.required = self
            .get("required", "an array of strings", names)?
            .unwrap_or_default();
        if let Some(values) = &plain.values {
            let listed = values
                .iter()
                .fold(Types::NONE, |all, it| all | Types::of(&it.value));
            plain.types = plain.types & listed;
        }
        Ok(plain)
    }

    fn values(self) -> Result<Option<Vec<Constant>>, String> {
        let only = self.value("const").map(Constant::new);
        let Some(listed) = self.get("enum", "an array", Value::as_array)? else {
            return Ok(only.map(|it| vec![it]));
        };
        let mut values: Vec<_> = listed.iter().map(Constant::new).collect();
        values.retain(|it| only.as_ref().is_none_or(|only| only.text == it.text));
        values.sort_unstable_by(|a, b| a.text.cmp(&b.text));
        Ok(Some(values))
    }

    fn bound(self, inclusive: &str, exclusive: &str, sign: f64) -> Result<Option<Bound>, String> {
        let get = |keyword, is_inclusive| -> Result<_, String> {
            let limit = self.get(keyword, "a number", Value::as_f64)?;
            Ok(limit.map(|it| Bound {
                limit: sign * it,
                is_inclusive,
            }))
        };
        // In draft 4, the second keyword modifies the first.
        if let Some(Value::Bool(is_exclusive)) = self.all.get(exclusive) {
            return get(inclusive, !is_exclusive);
        }
        let bounds = get(inclusive, true)?
            .into_iter()
            .chain(get(exclusive, false)?);
        Ok(bounds.reduce(|a, b| if a < b { a } else { b }))
    }
}

pub(super) fn names(list: &Value) -> Option<BTreeSet<String>> {
    list.as_array()?
        .iter()
        .map(|it| it.as_str().map(str::to_owned))
        .collect()
}

fn types(value: &Value) -> Option<Types> {
    let names = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    names.iter().try_fold(Types::NONE, |all, it| {
        Some(all | Types::named(it.as_str()?)?)
    })
}
