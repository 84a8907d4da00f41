//! Builds the graph of a schema. An address in a `$ref` is only a name, and is never opened.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    ptr,
    rc::Rc,
};

use percent_encoding::percent_decode_str;
use serde_json::Value;
use url::Url;

use super::{
    keywords::{Draft, Keywords, names},
    model::{ANYTHING, Array, Id, Model, NOTHING, Node, Object, Opaque, Plain, Types},
};
use crate::{
    input::{Checks, Input, check_name_size},
    work::Work,
};

/// The address of a schema without `$id`. The names of references are relative to it.
const ORIGIN: &str = "schema:///";
/// The keywords that can evaluate items or properties in other schemas.
const APPLICATORS: [&str; 9] = [
    "$ref",
    "$dynamicRef",
    "$recursiveRef",
    "allOf",
    "anyOf",
    "oneOf",
    "if",
    "dependentSchemas",
    "contains",
];

pub(super) fn compile(
    input: &Input<'_>,
    root: &Value,
    references: &[Value],
) -> Result<Model, String> {
    let nothing = Plain {
        types: Types::NONE,
        ..Plain::default()
    };
    let mut compiler = Compiler {
        origin: Url::parse(ORIGIN).map_err(|error| error.to_string())?,
        nodes: vec![Node::Plain(Box::default()), Node::Plain(Box::new(nothing))],
        compiled: HashMap::new(),
        targets: HashMap::new(),
        links: Vec::new(),
        unevaluated: Vec::new(),
        work: Work::default(),
    };
    for (reference, document) in input.references.iter().zip(references) {
        let compiled = compiler.document(reference.name, document, Checks::Lenient);
        compiled.map_err(|problem| reference.blame(&problem))?;
    }
    let title = root.get("title").and_then(Value::as_str).map(str::to_owned);
    let root = compiler.document("", root, input.checks)?;
    while let Some((id, address, scope)) = compiler.links.pop() {
        compiler.nodes[id] = compiler.follow(address, &scope)?;
    }
    while let Some((id, siblings)) = compiler.unevaluated.pop() {
        let (declarations, parts) = compiler.evaluated(siblings)?;
        if let Node::Opaque(opaque) = &mut compiler.nodes[id] {
            opaque.literal = declarations;
            opaque.schemas.extend(parts);
        }
    }
    Ok(Model {
        nodes: compiler.nodes,
        root,
        title,
    })
}

#[derive(Clone)]
struct Scope {
    base: Rc<Url>,
    draft: Draft,
    checks: Checks,
}

struct Compiler<'a> {
    origin: Url,
    nodes: Vec<Node>,
    compiled: HashMap<*const Value, Id>,
    /// Documents, and the schemas that have an id or an anchor.
    targets: HashMap<Url, (&'a Value, Scope)>,
    /// The nodes that wait for the target of their `$ref`.
    links: Vec<(Id, &'a str, Scope)>,
    /// The nodes of `unevaluatedItems` and `unevaluatedProperties`, each with its siblings.
    unevaluated: Vec<(Id, Id)>,
    work: Work,
}

impl<'a> Compiler<'a> {
    fn document(&mut self, name: &str, document: &'a Value, checks: Checks) -> Result<Id, String> {
        if !document.is_object() && !document.is_boolean() {
            return Err("it must be an object or a boolean".into());
        }
        let mut base = self.origin.join(name).map_err(|error| error.to_string())?;
        base.set_fragment(None);
        let scope = Scope {
            base: Rc::new(base.clone()),
            draft: Draft::of(document),
            checks,
        };
        let inner = self.enter(document, &scope)?;
        self.targets.insert(base, (document, inner));
        self.schema(document, &scope)
    }

    /// Notes the addresses of a schema, and returns the scope within it.
    fn enter(&mut self, schema: &'a Value, outer: &Scope) -> Result<Scope, String> {
        let mut scope = outer.clone();
        let text = |keyword| schema.get(keyword).and_then(Value::as_str);
        let id = text("$id").or(text("id").filter(|_| scope.draft.is_old()));
        let anchors = ["$anchor", "$dynamicAnchor"].into_iter().filter_map(text);
        for name in id
            .map(str::to_owned)
            .into_iter()
            .chain(anchors.map(|it| format!("#{it}")))
        {
            let Ok(mut address) = scope.base.join(&name) else {
                continue;
            };
            if address.fragment().is_none_or(str::is_empty) {
                address.set_fragment(None);
                // Generators write `"$id": "#"` into nested schemas too.
                if address == *scope.base {
                    continue;
                }
                check_name_size(address.as_str())?;
                scope.base = Rc::new(address.clone());
            }
            self.work.spend(2 * address.as_str().len())?;
            self.targets.insert(address, (schema, scope.clone()));
        }
        Ok(scope)
    }

    fn follow(&mut self, address: &str, scope: &Scope) -> Result<Node, String> {
        let bases = [&*scope.base, &self.origin];
        let mut candidates = bases.iter().filter_map(|it| it.join(address).ok());
        let target = match address.starts_with('#') {
            true => candidates.next().and_then(|it| self.find(it)),
            false => candidates.find_map(|it| self.find(it)),
        };
        match target {
            Some((schema, scope)) => Ok(Node::All(vec![self.schema(schema, &scope)?])),
            // Validators have the schemas of the drafts built in.
            None if scope.checks == Checks::Lenient || address.contains("://json-schema.org/") => {
                Ok(opaque("$ref", address.to_owned(), Vec::new()))
            }
            None => Err(format!(
                "the $ref {address:?} is not defined: define it, or add a reference with that name"
            )),
        }
    }

    fn find(&self, mut address: Url) -> Option<(&'a Value, Scope)> {
        let fragment = percent_decode_str(address.fragment().unwrap_or_default());
        let fragment = fragment.decode_utf8_lossy().into_owned();
        address.set_fragment(None);
        let (document, scope) = self.targets.get(&address)?;
        match document.pointer(&fragment) {
            Some(schema) => Some((schema, scope.clone())),
            None => self
                .targets
                .get(&scope.base.join(&format!("#{fragment}")).ok()?)
                .cloned(),
        }
    }

    fn schema(&mut self, schema: &'a Value, outer: &Scope) -> Result<Id, String> {
        let keywords = match schema {
            Value::Object(all) => Keywords {
                all,
                draft: outer.draft,
                checks: outer.checks,
            },
            Value::Bool(false) => return Ok(NOTHING),
            Value::Bool(true) => return Ok(ANYTHING),
            _ if outer.checks == Checks::Lenient => return Ok(ANYTHING),
            _ => {
                return Err(format!(
                    "a schema must be an object or a boolean, but is {schema}"
                ));
            }
        };
        if let Some(id) = self.compiled.get(&ptr::from_ref(schema)) {
            return Ok(*id);
        }
        let scope = &self.enter(schema, outer)?;
        self.named(keywords, "definitions", scope)?;
        self.named(keywords, "$defs", scope)?;
        let mut parts = Vec::new();
        if !(scope.draft.is_old() && keywords.has("$ref")) {
            parts.push(self.plain(keywords, scope)?);
            self.combinations(keywords, scope, &mut parts)?;
        }
        if let Some(address) = keywords.string("$ref")? {
            let link = self.add(Node::All(Vec::new()));
            self.links.push((link, address, scope.clone()));
            parts.push(link);
        }
        self.opaque_keywords(keywords, scope, &mut parts)?;
        let id = self.all(parts);
        self.compiled.insert(schema, id);
        Ok(id)
    }

    fn plain(&mut self, keywords: Keywords<'a>, scope: &Scope) -> Result<Id, String> {
        let mut plain = keywords.plain()?;
        // A `$ref` can lead into a constant, so nested constants can be copied many times.
        for constant in plain.values.iter().flatten() {
            self.work.spend(32 * constant.text.len())?;
        }
        self.items(keywords, scope, &mut plain.array)?;
        self.properties(keywords, scope, &mut plain.object)?;
        Ok(if *plain == Plain::default() {
            ANYTHING
        } else {
            self.add(Node::Plain(plain))
        })
    }

    fn items(
        &mut self,
        keywords: Keywords<'a>,
        scope: &Scope,
        array: &mut Array,
    ) -> Result<(), String> {
        let (prefix, rest) = match keywords.all.get("items") {
            Some(Value::Array(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        array.prefix = self.list(keywords, prefix, scope)?.unwrap_or_default();
        let rest = rest_keyword(keywords, rest, "unevaluatedItems");
        array.declares_rest = keywords.has(rest);
        array.rest = self.child(keywords, rest, scope)?;
        Ok(())
    }

    fn properties(
        &mut self,
        keywords: Keywords<'a>,
        scope: &Scope,
        object: &mut Object,
    ) -> Result<(), String> {
        object.properties = self.named(keywords, "properties", scope)?;
        object.patterns = self.named(keywords, "patternProperties", scope)?;
        object.names = self.child(keywords, "propertyNames", scope)?;
        let rest = rest_keyword(keywords, "additionalProperties", "unevaluatedProperties");
        object.declares_rest = keywords.has(rest);
        object.rest = self.child(keywords, rest, scope)?;
        for (name, schema) in keywords.entries("properties")? {
            if schema.get("default").is_some() {
                object.with_default.insert(name.clone());
            }
        }
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, dependency) in keywords.entries(keyword)? {
                let schema = match names(dependency) {
                    Some(required) => {
                        let mut plain = Box::<Plain>::default();
                        plain.object.required = required;
                        self.add(Node::Plain(plain))
                    }
                    None => self.schema(dependency, scope)?,
                };
                object.dependencies.push((name.clone(), schema));
            }
        }
        Ok(())
    }

    fn combinations(
        &mut self,
        keywords: Keywords<'a>,
        scope: &Scope,
        parts: &mut Vec<Id>,
    ) -> Result<(), String> {
        parts.extend(self.list(keywords, "allOf", scope)?.unwrap_or_default());
        for (keyword, is_exclusive) in [("anyOf", false), ("oneOf", true)] {
            if let Some(branches) = self.list(keywords, keyword, scope)? {
                parts.push(self.add(Node::Any {
                    branches,
                    is_exclusive,
                }));
            }
        }
        if keywords.has("not") {
            parts.push(match self.child(keywords, "not", scope)? {
                ANYTHING => NOTHING,
                excluded => self.add(Node::Not(excluded)),
            });
        }
        if keywords.has("if") {
            let condition = self.child(keywords, "if", scope)?;
            let outcomes = [
                self.child(keywords, "then", scope)?,
                self.child(keywords, "else", scope)?,
            ];
            parts.push(self.add(Node::Conditional {
                condition,
                outcomes,
            }));
        }
        if keywords.has("contains") {
            let count = keywords.count("minContains", "maxContains")?;
            let min = if keywords.has("minContains") {
                count.min
            } else {
                1
            };
            let schemas = vec![self.child(keywords, "contains", scope)?];
            parts.push(self.add(opaque(
                "contains",
                format!("{min} {:?}", count.max),
                schemas,
            )));
        }
        Ok(())
    }

    /// Adds the keywords whose meaning depends on the schemas around them.
    fn opaque_keywords(
        &mut self,
        keywords: Keywords<'a>,
        scope: &Scope,
        parts: &mut Vec<Id>,
    ) -> Result<(), String> {
        for keyword in ["$dynamicRef", "$recursiveRef"] {
            if let Some(address) = keywords.string(keyword)? {
                let link = self.add(Node::All(Vec::new()));
                self.links.push((
                    link,
                    address,
                    Scope {
                        checks: Checks::Lenient,
                        ..scope.clone()
                    },
                ));
                parts.push(self.add(opaque(keyword, address.to_owned(), vec![link])));
            }
        }
        for keyword in ["unevaluatedItems", "unevaluatedProperties"] {
            if keywords.has(keyword) && has_applicator(keywords) {
                let siblings = self.all(parts.clone());
                let schemas = vec![self.child(keywords, keyword, scope)?];
                let id = self.add(opaque(keyword, String::new(), schemas));
                self.unevaluated.push((id, siblings));
                parts.push(id);
            }
        }
        Ok(())
    }

    /// Returns what a schema declares, and its parts. Two schemas can accept the same values but
    /// leave different items or properties unevaluated, so all their parts must correspond.
    fn evaluated(&mut self, schema: Id) -> Result<(String, Vec<Id>), String> {
        let (mut pending, mut seen) = (vec![schema], HashSet::new());
        let (mut declarations, mut parts) = (String::new(), Vec::new());
        while let Some(id) = pending.pop() {
            let before = declarations.len();
            match &self.nodes[id] {
                _ if !seen.insert(id) => {}
                Node::Plain(plain) => {
                    let Plain { array, object, .. } = &**plain;
                    let items = (array.prefix.len(), array.declares_rest);
                    let names = (
                        object.properties.keys(),
                        object.patterns.keys(),
                        object.declares_rest,
                    );
                    declarations += &format!("{items:?}{names:?}");
                    pending.extend(object.dependencies.iter().map(|it| it.1));
                }
                Node::All(parts)
                | Node::Any {
                    branches: parts, ..
                } => pending.extend(parts),
                Node::Conditional {
                    condition,
                    outcomes,
                } => pending.extend(outcomes.iter().chain([condition])),
                Node::Not(_) | Node::Opaque(_) => {}
            }
            declarations.push(';');
            parts.push(id);
            self.work
                .spend(size_of::<Id>() + declarations.len() - before)?;
        }
        Ok((declarations, parts))
    }

    fn child(
        &mut self,
        keywords: Keywords<'a>,
        keyword: &str,
        scope: &Scope,
    ) -> Result<Id, String> {
        let id = keywords
            .value(keyword)
            .map_or(Ok(ANYTHING), |it| self.schema(it, scope));
        id.map_err(|problem| format!("{keyword}: {problem}"))
    }

    fn list(
        &mut self,
        keywords: Keywords<'a>,
        keyword: &str,
        scope: &Scope,
    ) -> Result<Option<Vec<Id>>, String> {
        let Some(schemas) = keywords.get(keyword, "an array", Value::as_array)? else {
            return Ok(None);
        };
        let mut ids = Vec::new();
        for schema in schemas {
            let id = self.schema(schema, scope);
            ids.push(id.map_err(|problem| format!("{keyword}[{}]: {problem}", ids.len()))?);
        }
        Ok(Some(ids))
    }

    fn named(
        &mut self,
        keywords: Keywords<'a>,
        keyword: &str,
        scope: &Scope,
    ) -> Result<BTreeMap<String, Id>, String> {
        let mut ids = BTreeMap::new();
        for (name, schema) in keywords.entries(keyword)? {
            let id = self
                .schema(schema, scope)
                .map_err(|problem| format!("{name}: {problem}"))?;
            ids.insert(name.clone(), id);
        }
        Ok(ids)
    }

    fn all(&mut self, mut parts: Vec<Id>) -> Id {
        parts.retain(|it| *it != ANYTHING);
        match parts[..] {
            [] => ANYTHING,
            [only] => only,
            _ => self.add(Node::All(parts)),
        }
    }

    fn add(&mut self, node: Node) -> Id {
        self.nodes.push(node);
        self.nodes.len() - 1
    }
}

fn opaque(keyword: &'static str, literal: String, schemas: Vec<Id>) -> Node {
    Node::Opaque(Opaque {
        keyword,
        literal,
        schemas,
    })
}

fn has_applicator(keywords: Keywords<'_>) -> bool {
    APPLICATORS.iter().any(|it| keywords.has(it))
}

/// Without applicators, the unevaluated items or properties are the additional ones.
fn rest_keyword<'k>(keywords: Keywords<'_>, additional: &'k str, unevaluated: &'k str) -> &'k str {
    if keywords.has(additional) || has_applicator(keywords) {
        additional
    } else {
        unevaluated
    }
}
