//! Protocol Buffers.

mod built_in;
mod compare;
mod descriptor;
mod imports;
mod model;
mod options;
mod order;
mod print;
mod repetition;
mod source;

use base64::{Engine, prelude::BASE64_STANDARD};
use protox::prost_reflect::{DescriptorPool, prost_types::FileDescriptorProto};

pub use self::imports::{file_with_messages, link_files};
pub(crate) use self::{compare::compare, model::Model};
use self::{model::ROOT_FILE, source::Parser};
use crate::input::{Checks, Forms, Input, Parsed};

pub(crate) fn parse(input: &Input<'_>) -> Result<Parsed<Model>, String> {
    let Some(bytes) = as_descriptor(input.text) else {
        return parse_source(input.text, input);
    };
    // The linker trusts descriptors, so it gets only those that the parser has made from source.
    let plain = to_source(&bytes, &DescriptorPool::global())?;
    let parsed = parse_source(&plain, input)?;
    // Custom options are readable only with their definitions.
    let complete = to_source(&bytes, parsed.model.file.parent_pool())?;
    if complete == plain {
        Ok(parsed)
    } else {
        parse_source(&complete, input)
    }
}

/// Returns a text that is equal for files that differ only in the order of their fields.
pub(crate) fn ordered_form(input: &Input<'_>, by_number: bool) -> Result<String, String> {
    let Parsed { model, forms } = parse(input)?;
    // Only the source has the options that the linker could not resolve.
    match to_source(&model.descriptor, model.file.parent_pool())? == forms.normal {
        true => order::print_ordered(&model, by_number),
        false => Ok(forms.normal),
    }
}

/// Source is never valid Base64, because each statement has a semicolon or a brace.
fn as_descriptor(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text.trim()).ok()
}

fn to_source(bytes: &[u8], pool: &DescriptorPool) -> Result<String, String> {
    print::file(&descriptor::decode(bytes, pool)?)
}

fn parse_source(text: &str, input: &Input<'_>) -> Result<Parsed<Model>, String> {
    let mut files = parse_files(text, input)?;
    let (model, normal) = match Model::link(files.clone()) {
        Ok(model) => {
            let normal = to_source(&model.descriptor, model.file.parent_pool())?;
            (model, normal)
        }
        // Other registries do not resolve options, and protoc can be newer than the linker. Only
        // the source has the options then.
        Err(_) => {
            source::remove_options(&mut files[0]);
            (Model::link(files)?, text.to_owned())
        }
    };
    Ok(Parsed {
        model,
        forms: Forms {
            text: text.to_owned(),
            normal,
        },
    })
}

/// Returns the schema, followed by its references.
fn parse_files(text: &str, input: &Input<'_>) -> Result<Vec<FileDescriptorProto>, String> {
    let mut parser = Parser::default();
    let mut files = vec![parser.parse(ROOT_FILE, text)?];
    // The first file with a name counts, and direct references come last.
    for reference in input.references.iter().rev() {
        let file = match as_descriptor(reference.text) {
            Some(bytes) => to_source(&bytes, &DescriptorPool::global())
                .and_then(|text| parser.parse(reference.name, &text)),
            None => parser.parse(reference.name, reference.text),
        };
        let mut file = file.map_err(|problem| reference.blame(&problem))?;
        source::remove_options(&mut file);
        files.push(file);
    }
    let is_known = |path: &str| {
        files[1..].iter().any(|it| it.name() == path) || built_in::file(path).is_some()
    };
    if input.checks == Checks::Strict
        && let Some(path) = files[0].dependency.iter().find(|it| !is_known(it))
    {
        return Err(format!(
            "the import {path:?} is not defined: add a reference with that name"
        ));
    }
    Ok(files)
}
