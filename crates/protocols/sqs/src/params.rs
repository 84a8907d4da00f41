//! Typed access to the parameters of a request.

use std::{collections::BTreeMap, ops::RangeInclusive};

use serde_json::Value;

use crate::error::{Result, invalid, missing};

/// The parameters of a request, or of a structure within it. Missing lists and maps are empty.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Params<'a>(pub(crate) &'a Value);

impl<'a> Params<'a> {
    fn get<T>(
        self,
        name: &str,
        expected: &str,
        convert: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<Option<T>> {
        let value = self.0.get(name).filter(|value| !value.is_null());
        let error = || invalid(format!("the parameter {name} must be {expected}"));
        value
            .map(|value| convert(value).ok_or_else(error))
            .transpose()
    }

    pub(crate) fn text(self, name: &str) -> Result<Option<&'a str>> {
        self.get(name, "a string", Value::as_str)
    }

    pub(crate) fn required(self, name: &str) -> Result<&'a str> {
        self.text(name)?
            .filter(|text| !text.is_empty())
            .ok_or_else(|| missing(name))
    }

    /// Returns a number, which can be given as text.
    pub(crate) fn number(self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let expected = format!("an integer from {} to {}", range.start(), range.end());
        self.get(name, &expected, |value| {
            let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
            number.filter(|number| range.contains(number))
        })
    }

    pub(crate) fn list(self, name: &str) -> Result<Vec<Self>> {
        let list = self.get(name, "a list", Value::as_array)?;
        Ok(list.into_iter().flatten().map(Self).collect())
    }

    pub(crate) fn text_list(self, name: &str) -> Result<Vec<&'a str>> {
        let list = self.get(name, "a list of strings", |value| {
            value.as_array()?.iter().map(Value::as_str).collect()
        });
        list.map(Option::unwrap_or_default)
    }

    pub(crate) fn map(self, name: &str) -> Result<BTreeMap<&'a str, Self>> {
        let entries = self
            .get(name, "a map", Value::as_object)?
            .into_iter()
            .flatten();
        Ok(entries
            .map(|(key, value)| (key.as_str(), Self(value)))
            .collect())
    }

    pub(crate) fn text_map(self, name: &str) -> Result<BTreeMap<&'a str, &'a str>> {
        let map = self.get(name, "a map of strings", |value| {
            let entries = value.as_object()?.iter();
            entries
                .map(|(key, value)| Some((key.as_str(), value.as_str()?)))
                .collect()
        });
        map.map(Option::unwrap_or_default)
    }
}

/// The rule of [`is_identifier`], for error messages.
pub(crate) const IDENTIFIER_RULE: &str = "use 1 to 80 letters, digits, hyphens and underscores";

/// Returns whether a text can name a queue, an entry of a batch or a permission.
pub(crate) fn is_identifier(text: &str) -> bool {
    (1..=80).contains(&text.len())
        && text
            .bytes()
            .all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
}
