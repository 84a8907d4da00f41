//! Chooses the variant of a program's enum for a branch of a union or a symbol.
//!
//! The name decides. Variants can also have names of their own, as in `Text(String)`. Then the
//! position chooses one, and the type that it holds must confirm that.

use apache_avro::Schema;
use serde::{
    Deserializer,
    de::{DeserializeSeed, EnumAccess, Error, IntoDeserializer, VariantAccess, Visitor},
};

use super::{Mismatch, Typed};
use crate::schemas::{
    avro::{datum::Content, schema::label},
    is_same_name,
};

#[derive(Debug)]
pub(super) struct Variant<'a> {
    name: &'a str,
    value: Typed<'a>,
}

pub(super) fn choose<'a>(value: Typed<'a>, variants: &'static [&'static str]) -> Variant<'a> {
    let by_name = |name| Variant {
        name,
        value: Typed {
            is_guessed: false,
            ..value
        },
    };
    if let Some(name) = of_symbol(value, variants).or_else(|| of_branch(value, variants)) {
        return by_name(name);
    }
    let name = match &value.datum.content {
        Content::Text(symbol) => symbol,
        _ => label(value.datum.schema),
    };
    let is_refused =
        value.datum.schema.name().is_none() || value.known.refused.iter().any(|it| it == name);
    match at_position(value, variants) {
        Some(name) if is_refused => Variant {
            name,
            value: Typed {
                is_guessed: true,
                ..value
            },
        },
        _ => by_name(name),
    }
}

fn of_symbol<'a>(value: Typed<'a>, variants: &[&str]) -> Option<&'a str> {
    let Content::Text(symbol) = &value.datum.content else {
        return None;
    };
    let Some(name) = value.datum.schema.name() else {
        // Beside other types, a string is text of users, which must not choose a variant.
        let branches = value.datum.union.iter().flat_map(|it| it.all);
        let is_alone = branches.filter(|it| !matches!(it, Schema::Null)).count() < 2;
        return (is_alone && variants.contains(&&**symbol)).then_some(symbol);
    };
    let defaults = value.known.history.defaults(name, symbol);
    let mut symbols = [&**symbol].into_iter().chain(defaults);
    symbols.find(|it| variants.contains(it))
}

fn of_branch(value: Typed<'_>, variants: &[&'static str]) -> Option<&'static str> {
    let find = |name: &str| {
        let mut all = variants.iter().copied();
        let exact = all.clone().find(|it| *it == name);
        exact.or_else(|| all.find(|it| is_same_name(it, name)))
    };
    let Some(name) = value.datum.schema.name() else {
        return find(label(value.datum.schema));
    };
    let branches = value.datum.union.iter().flat_map(|it| it.all);
    // Types of two namespaces need their full names.
    let is_unique = branches.filter(|it| label(it) == name.name()).count() < 2;
    let mut names = [name].into_iter().chain(value.known.history.names(name));
    names.find_map(|it| find(&it.fullname(None)).or_else(|| find(it.name()).filter(|_| is_unique)))
}

fn at_position(value: Typed<'_>, variants: &[&'static str]) -> Option<&'static str> {
    let branch = value
        .datum
        .union
        .filter(|it| it.all.len() == variants.len())?;
    let variant = variants[branch.position];
    let mut all = branch.all.iter();
    (!all.any(|it| is_same_name(label(it), variant))).then_some(variant)
}

/// Fails if a guessed variant holds the type of another branch.
pub(super) fn confirm_kind(value: Typed<'_>, kind: &str) -> Result<(), Mismatch> {
    let own = value.datum.schema;
    let mut all = value.datum.union.iter().flat_map(|it| it.all);
    let mut fits_another = || label(own) != kind && all.any(|it| label(it) == kind);
    match value.is_guessed && (matches!(own, Schema::Record(_)) || fits_another()) {
        true => Err(unconfirmed(own)),
        false => Ok(()),
    }
}

/// Fails if a guessed variant holds a struct or an enum with another name than the branch.
pub(super) fn confirm_name(value: Typed<'_>, name: &str) -> Result<(), Mismatch> {
    match value.is_guessed && !is_same_name(label(value.datum.schema), name) {
        true => Err(unconfirmed(value.datum.schema)),
        false => Ok(()),
    }
}

fn unconfirmed(branch: &Schema) -> Mismatch {
    let name = label(branch);
    Mismatch::custom(format_args!(
        "the type has no variant {name}: add it, or give one the name with \
         #[serde(rename = \"{name}\")]"
    ))
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Mismatch;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Mismatch> {
        let name = IntoDeserializer::<Mismatch>::into_deserializer(self.name);
        Ok((seed.deserialize(name)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Mismatch;

    fn unit_variant(self) -> Result<(), Mismatch> {
        match self.value.is_guessed && !matches!(self.value.datum.content, Content::Null) {
            true => Err(unconfirmed(self.value.datum.schema)),
            false => Ok(()),
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Mismatch> {
        seed.deserialize(self.value)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Mismatch> {
        self.value.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        // Such a variant holds no type whose name could confirm a guess.
        self.value.deserialize_struct("", fields, visitor)
    }
}
