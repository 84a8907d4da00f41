//! Finds the branches of a `oneOf` that may accept the same value.

use super::model::{ANYTHING, Constant, Id, Model, Node, Object, Plain, Types};
use crate::work::{TooComplex, Work};

/// Ends the search in a recursive schema.
const MAX_DEPTH: u32 = 8;

/// Returns the branches that are not proven to differ from all others in the values of `types`.
pub(super) fn overlapping(
    model: &Model,
    branches: &[Id],
    types: Types,
    work: &mut Work,
) -> Result<Vec<Id>, TooComplex> {
    let (mut search, mut found) = (Search { model, work }, Vec::new());
    for (at, &branch) in branches.iter().enumerate() {
        for &other in branches[..at].iter().chain(&branches[at + 1..]) {
            if !search.are_disjoint(branch, other, types, MAX_DEPTH)? {
                found.push(branch);
                break;
            }
        }
    }
    Ok(found)
}

struct Search<'a> {
    model: &'a Model,
    work: &'a mut Work,
}

impl Search<'_> {
    /// Returns `false` if it finds no proof.
    fn are_disjoint(&mut self, a: Id, b: Id, types: Types, depth: u32) -> Result<bool, TooComplex> {
        self.work.spend(0)?;
        let model = self.model;
        let (a, b) = (model.resolve(a), model.resolve(b));
        let types = types & model.types(a) & model.types(b);
        if types == Types::NONE || a == b || depth == 0 {
            return Ok(types == Types::NONE);
        }
        match (&model.nodes[a], &model.nodes[b]) {
            (Node::Plain(a), Node::Plain(b)) => Ok(self.differ_in_constants(a, b, types)?
                || types == Types::OBJECT
                    && self.differ_in_property(&a.object, &b.object, depth)?),
            (Node::All(parts), _) => {
                self.work.spend(size_of_val(parts.as_slice()))?;
                let types = parts.iter().fold(types, |all, it| all & model.types(*it));
                for &part in parts {
                    if self.are_disjoint(part, b, types, depth - 1)? {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
            (Node::Any { branches, .. }, _) => {
                for &branch in branches {
                    if !self.are_disjoint(branch, b, types, depth - 1)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (_, Node::All(_) | Node::Any { .. }) => self.are_disjoint(b, a, types, depth),
            _ => Ok(false),
        }
    }

    fn differ_in_constants(
        &mut self,
        a: &Plain,
        b: &Plain,
        types: Types,
    ) -> Result<bool, TooComplex> {
        let Some(values) = &a.values else {
            return Ok(false);
        };
        for constant in values {
            self.work.spend(constant.text.len())?;
            if types.overlaps(Types::of(&constant.value)) && may_list(b, constant) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A value of both objects would have each property that one of them requires.
    fn differ_in_property(
        &mut self,
        a: &Object,
        b: &Object,
        depth: u32,
    ) -> Result<bool, TooComplex> {
        for name in a.required.union(&b.required) {
            self.work.spend(name.len())?;
            if self.are_disjoint(property(a, name), property(b, name), Types::ALL, depth - 1)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Equal arrays and objects can have different texts, such as `[1]` and `[1.0]`.
fn may_list(schema: &Plain, constant: &Constant) -> bool {
    Types::of(&constant.value).overlaps(Types::ARRAY | Types::OBJECT) || schema.lists(constant)
}

/// Returns a schema that accepts at least the values of a property.
fn property(object: &Object, name: &str) -> Id {
    match object.properties.get(name) {
        Some(declared) => *declared,
        None if object.patterns.is_empty() => object.rest,
        None => ANYTHING,
    }
}
