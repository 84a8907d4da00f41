//! JSON Schema, from draft 4 to 2020-12.

mod compare;
mod compile;
mod containers;
mod goal;
mod keywords;
mod model;
mod patterns;
mod scalars;

pub(crate) use self::{compare::compare, model::Model};
use crate::{
    input::{Forms, Input, Parsed},
    text,
};

pub(crate) fn parse(input: &Input<'_>) -> Result<Parsed<Model>, String> {
    let (root, references) = input.documents()?;
    Ok(Parsed {
        model: compile::compile(input, &root, &references)?,
        forms: Forms {
            text: text::compact(input.text),
            normal: root.to_string(),
        },
    })
}
