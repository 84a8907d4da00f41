//! Apache Avro.

mod compare;
mod defaults;
mod library;
mod model;
mod outline;
mod resolved;

use std::collections::HashSet;

use serde_json::{Value, json};

pub use self::library::configure_avro_library;
use self::outline::Outliner;
pub(crate) use self::{compare::compare, model::Model};
use crate::{
    input::{Checks, Forms, Input, Parsed},
    text,
};

pub(crate) fn parse(input: &Input<'_>) -> Result<Parsed<Model>, String> {
    let (mut root, references) = input.documents()?;
    let mut outliner = Outliner::default();
    let (mut outlines, mut seen) = (Vec::new(), HashSet::new());
    for (reference, mut document) in input.references.iter().zip(references) {
        if seen.insert(reference.text) {
            let outline = outliner.document(&mut document, Checks::Lenient);
            outlines.push(outline.map_err(|problem| reference.blame(&problem))?);
        }
    }
    outlines.push(outliner.document(&mut root, input.checks)?);
    let model = Model::new(&parse_in_order(outlines)?, outliner.into_details())?;
    defaults::check(&model)?;
    let normal = root.to_string();
    // Clients expect `"string"` for `{"type": "string"}`.
    let text = if root.is_string() {
        normal.clone()
    } else {
        text::compact(input.text)
    };
    Ok(Parsed {
        model,
        forms: Forms { text, normal },
    })
}

/// Returns a schema that needs no references.
pub(crate) fn resolve(input: &Input<'_>) -> Result<String, String> {
    let (root, mut documents) = input.documents()?;
    documents.push(root);
    let mut outliner = Outliner::default();
    for document in &mut documents {
        outliner.document(document, Checks::Lenient)?;
    }
    Ok(resolved::resolve(&documents)?.to_string())
}

/// The library parses a list of schemas in random order, and then misses the types that are nested
/// in them. It parses the fields of a record in order.
fn parse_in_order(outlines: Vec<Value>) -> Result<Vec<apache_avro::Schema>, String> {
    configure_avro_library();
    let field = |(position, outline): (usize, _)| outline::field(&position.to_string(), outline);
    let mut list = json!({"type": "record", "name": "all schemas"});
    list["fields"] = outlines.into_iter().enumerate().map(field).collect();
    match apache_avro::Schema::parse(list).map_err(|error| error.to_string())? {
        apache_avro::Schema::Record(list) => {
            Ok(list.fields.into_iter().map(|it| it.schema).collect())
        }
        other => Ok(vec![other]),
    }
}
