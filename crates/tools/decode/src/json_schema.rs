//! A JSON Schema with the schemas that it refers to.

use serde_json::Value;

/// The schema that a JSON value names. Decoding does not need it, but columns and encoding do.
#[derive(Debug, Default)]
pub struct JsonSchema {
    pub(crate) root: Value,
    /// Each with the name of its reference.
    pub(crate) references: Vec<(String, Value)>,
}

impl JsonSchema {
    /// A text that is not JSON describes nothing, and [encodes](crate::Encoder::json) nothing.
    pub fn new<'a>(text: &str, references: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let parse = |text: &str| serde_json::from_str(text).unwrap_or_default();
        let references = references.into_iter();
        Self {
            root: parse(text),
            references: references
                .map(|(name, text)| (name.to_owned(), parse(text)))
                .collect(),
        }
    }

    /// Returns the target of a `$ref` in `document`, and the document of that target.
    pub(crate) fn follow<'a>(
        &'a self,
        document: &'a Value,
        address: &str,
    ) -> Option<(&'a Value, &'a Value)> {
        let (name, pointer) = address.split_once('#').unwrap_or((address, ""));
        let document = match name {
            "" => document,
            _ => self.document(name)?,
        };
        Some((document, document.pointer(pointer)?))
    }

    /// Finds a document by the name of its reference or by its id. Either of them and `address` can
    /// be relative.
    pub(crate) fn document(&self, address: &str) -> Option<&Value> {
        let references = self.references.iter().map(|(name, it)| (name.as_str(), it));
        let all = references.clone().map(|it| it.1).chain([&self.root]);
        let ids = all.filter_map(|it| Some((it.get("$id")?.as_str()?, it)));
        let mut names = references.chain(ids);
        let ends_with = |long: &str, short: &str| {
            let rest = long.strip_suffix(short.trim_start_matches("./"));
            rest.is_some_and(|it| it.is_empty() || it.ends_with('/'))
        };
        let equal = names.clone().find(|it| it.0 == address);
        let similar = || names.find(|it| ends_with(it.0, address) || ends_with(address, it.0));
        equal.or_else(similar).map(|it| it.1)
    }
}
