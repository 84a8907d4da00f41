//! The fields of a query string or a form.

use std::{fmt::Display, str::FromStr};

use crate::error::{Error, Result};

/// An empty field counts as missing, because forms also send the fields that are not filled in.
#[derive(Clone, Debug, Default)]
pub(crate) struct Params(Vec<(String, String)>);

impl Params {
    pub(crate) fn decode(encoded: &[u8]) -> Self {
        Self(form_urlencoded::parse(encoded).into_owned().collect())
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let filled = self.0.iter().filter(|(_, value)| !value.is_empty());
        filled.map(|(name, value)| (&**name, &**value))
    }

    /// Refuses fields that are empty or not in `names`. Otherwise, a request with a mistyped
    /// `dry_run` would make a real change.
    pub(crate) fn accept_only(&self, names: &[&str]) -> Result<()> {
        self.accept_names(names)?;
        match self.0.iter().find(|(_, value)| value.is_empty()) {
            Some((name, _)) => Err(Error::invalid(format_args!(
                "{name} is empty: give it a value"
            ))),
            None => Ok(()),
        }
    }

    /// Refuses fields that are not in `names`. A mistyped bound would widen a read.
    pub(crate) fn accept_names(&self, names: &[&str]) -> Result<()> {
        match self.0.iter().find(|it| !names.contains(&it.0.as_str())) {
            Some((name, _)) => Err(Error::invalid(format_args!(
                "this request has no parameter {name:?}: remove it"
            ))),
            None => Ok(()),
        }
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        let named = self.fields().filter(move |field| field.0 == name);
        named.map(|(_, value)| value)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    pub(crate) fn flag(&self, name: &str) -> Result<bool> {
        Ok(self.parse(name)?.unwrap_or(false))
    }

    pub(crate) fn parse<T: FromStr<Err: Display>>(&self, name: &str) -> Result<Option<T>> {
        self.parse_with(name, str::parse)
    }

    pub(crate) fn parse_with<T, E: Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>> {
        let parsed = self.get(name).map(parse).transpose();
        parsed.map_err(|error| Error::invalid(format_args!("{name} is invalid: {error}")))
    }

    pub(crate) fn require<T: FromStr<Err: Display>>(&self, name: &str) -> Result<T> {
        let missing = || Error::invalid(format_args!("{name} is missing"));
        self.parse(name)?.ok_or_else(missing)
    }

    /// Returns a link to the current page with other values. An empty value removes its field.
    pub(crate) fn link_with(&self, changes: &[(&str, &str)]) -> String {
        let is_kept = |(name, _): &(&str, &str)| changes.iter().all(|change| change.0 != *name);
        let added = changes.iter().filter(|(_, value)| !value.is_empty());
        form_urlencoded::Serializer::for_suffix("?".to_owned(), 1)
            .extend_pairs(self.fields().filter(is_kept))
            .extend_pairs(added)
            .finish()
    }
}
