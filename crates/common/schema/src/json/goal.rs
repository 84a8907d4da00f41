//! What the rules for JSON Schema prove, and what they share.

use std::fmt::Display;

use super::{
    model::{Count, Id, Model, Types},
    patterns::Patterns,
};
use crate::{
    proof::{Examined, Proof, Roles},
    work::TooComplex,
};

/// The claim that a node of the reader accepts the values of a node of the writer.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Goal {
    pub(super) reader: Id,
    pub(super) writer: Id,
    /// Limits the claim to the values of these types.
    pub(super) types: Types,
    /// Limits the claim to one of the writer's constants.
    pub(super) constant: Option<u32>,
    /// The place in a list at which the search for a counterpart begins.
    pub(super) near: u32,
    /// The writer's node lies within a branch of a `oneOf`.
    pub(super) is_exclusive: bool,
    /// The schemas have changed their roles, as they do within `not`.
    pub(super) is_swapped: bool,
}

/// The examination of one goal.
pub(super) struct Case<'a> {
    pub(super) goal: Goal,
    pub(super) reader: &'a Model,
    pub(super) writer: &'a Model,
    pub(super) roles: Roles,
    pub(super) proof: &'a mut Proof<Goal>,
    pub(super) patterns: &'a mut Patterns,
}

impl Case<'_> {
    /// Returns the goal for all values of two other nodes.
    pub(super) fn pair(&self, reader: Id, writer: Id) -> Goal {
        Goal {
            reader: self.reader.resolve(reader),
            writer: self.writer.resolve(writer),
            is_swapped: self.goal.is_swapped,
            ..Goal::default()
        }
    }

    pub(super) fn require(&mut self, step: &str, reader: Id, writer: Id) -> Examined {
        self.proof.require(step, self.pair(reader, writer))
    }

    /// Demands that the writer's node accepts the values of the reader's.
    pub(super) fn require_reverse(&mut self, step: &str, reader: Id, writer: Id) -> Examined {
        let is_swapped = !self.goal.is_swapped;
        self.proof.require(
            step,
            Goal {
                reader: writer,
                writer: reader,
                is_swapped,
                ..Goal::default()
            },
        )
    }

    /// Reports something that only the writer allows.
    pub(super) fn lacks(&mut self, step: &str, rule: &'static str, what: &dyn Display) -> Examined {
        self.proof.refuse(step, rule, &self.roles.lacks(what))
    }

    pub(super) fn matches(
        &mut self,
        pattern: &str,
        text: &str,
    ) -> Result<Option<bool>, TooComplex> {
        self.patterns.matches(pattern, text, &mut self.proof.work)
    }

    pub(super) fn count(&mut self, things: &str, read: Count, written: Count) -> Examined {
        if written.min < read.min {
            self.lacks(
                "",
                "SIZE_NARROWED",
                &format_args!("fewer than {} {things}", read.min),
            )?;
        }
        if let Some(max) = read.max
            && written.max.is_none_or(|it| it > max)
        {
            self.lacks(
                "",
                "SIZE_NARROWED",
                &format_args!("more than {max} {things}"),
            )?;
        }
        Ok(())
    }
}
