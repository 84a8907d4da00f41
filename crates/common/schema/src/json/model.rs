//! A schema as a graph, without the differences between the drafts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{BitAnd, BitOr, Not},
};

use serde_json::Value;

/// The position of a node.
pub(super) type Id = usize;
/// The schema `true`.
pub(super) const ANYTHING: Id = 0;
/// The schema `false`.
pub(super) const NOTHING: Id = 1;
/// Ends a cycle of references. A comparison follows a longer chain in several steps.
const MAX_SKIPPED_REFERENCES: usize = 16;

#[derive(Debug)]
pub(crate) struct Model {
    pub(super) nodes: Vec<Node>,
    pub(super) root: Id,
    pub(crate) title: Option<String>,
}

impl Model {
    /// Returns the node for which a `$ref` stands.
    pub(super) fn resolve(&self, mut id: Id) -> Id {
        for _ in 0..MAX_SKIPPED_REFERENCES {
            match &self.nodes[id] {
                Node::All(parts) if parts.len() == 1 => id = parts[0],
                _ => break,
            }
        }
        id
    }

    pub(super) fn plain(&self, id: Id) -> Option<&Plain> {
        match &self.nodes[self.resolve(id)] {
            Node::Plain(plain) => Some(plain),
            _ => None,
        }
    }

    /// Returns at least the types that a node accepts.
    pub(super) fn types(&self, id: Id) -> Types {
        self.plain(id).map_or(Types::ALL, |it| it.types)
    }
}

#[derive(Debug)]
pub(super) enum Node {
    Plain(Box<Plain>),
    All(Vec<Id>),
    Any {
        branches: Vec<Id>,
        is_exclusive: bool,
    },
    Not(Id),
    Conditional {
        condition: Id,
        outcomes: [Id; 2],
    },
    Opaque(Opaque),
}

/// A keyword that is compatible only with its equal.
#[derive(Debug)]
pub(super) struct Opaque {
    pub(super) keyword: &'static str,
    pub(super) literal: String,
    pub(super) schemas: Vec<Id>,
}

/// The keywords that do not combine schemas. The default accepts everything.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Plain {
    pub(super) types: Types,
    /// The values of `enum` and `const`, sorted by their texts.
    pub(super) values: Option<Vec<Constant>>,
    /// The minimum, negated. The code for upper bounds thus serves both.
    pub(super) lower: Option<Bound>,
    pub(super) upper: Option<Bound>,
    pub(super) multiple_of: Option<f64>,
    pub(super) length: Count,
    pub(super) pattern: Option<String>,
    pub(super) array: Array,
    pub(super) object: Object,
}

impl Plain {
    pub(super) fn lists(&self, constant: &Constant) -> bool {
        let has = |values: &Vec<Constant>| {
            values
                .binary_search_by(|it| it.text.cmp(&constant.text))
                .is_ok()
        };
        self.values.as_ref().is_none_or(has)
    }
}

#[derive(Debug, PartialEq)]
pub(super) struct Constant {
    pub(super) text: String,
    pub(super) value: Value,
}

impl Constant {
    pub(super) fn new(value: &Value) -> Self {
        // 1.0 equals 1.
        let float = value
            .as_f64()
            .filter(|it| value.is_f64() && it.abs() < 1e19 && it.fract() == 0.0);
        let text = float.map_or_else(|| value.to_string(), |it| it.to_string());
        Self {
            text,
            value: value.clone(),
        }
    }
}

/// An upper bound. A lesser one allows fewer numbers.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(super) struct Bound {
    pub(super) limit: f64,
    pub(super) is_inclusive: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Count {
    pub(super) min: usize,
    pub(super) max: Option<usize>,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Array {
    pub(super) prefix: Vec<Id>,
    pub(super) rest: Id,
    pub(super) declares_rest: bool,
    pub(super) count: Count,
    pub(super) is_unique: bool,
}

#[derive(Debug, Default, PartialEq)]
pub(super) struct Object {
    pub(super) properties: BTreeMap<String, Id>,
    pub(super) patterns: BTreeMap<String, Id>,
    pub(super) rest: Id,
    pub(super) declares_rest: bool,
    pub(super) names: Id,
    pub(super) count: Count,
    pub(super) required: BTreeSet<String>,
    pub(super) with_default: BTreeSet<String>,
    /// The schemas that the whole object must satisfy if it has a property.
    pub(super) dependencies: Vec<(String, Id)>,
}

/// A set of JSON's types. Numbers are divided into integers and fractions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Types(u8);

impl Types {
    pub(super) const NONE: Self = Self(0);
    const NULL: Self = Self(1);
    const BOOLEAN: Self = Self(2);
    const INTEGER: Self = Self(4);
    pub(super) const FRACTION: Self = Self(8);
    pub(super) const NUMBER: Self = Self(4 | 8);
    pub(super) const STRING: Self = Self(16);
    pub(super) const ARRAY: Self = Self(32);
    pub(super) const OBJECT: Self = Self(64);
    pub(super) const ALL: Self = Self(127);
    const NAMES: [(&str, Self); 7] = [
        ("null", Self::NULL),
        ("boolean", Self::BOOLEAN),
        ("integer", Self::INTEGER),
        ("number", Self::NUMBER),
        ("string", Self::STRING),
        ("array", Self::ARRAY),
        ("object", Self::OBJECT),
    ];

    pub(super) fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|it| it.0 == name).map(|it| it.1)
    }

    pub(super) fn of(value: &Value) -> Self {
        match value {
            Value::Null => Self::NULL,
            Value::Bool(_) => Self::BOOLEAN,
            Value::Number(it) if it.as_f64().is_some_and(|it| it.fract() == 0.0) => Self::INTEGER,
            Value::Number(_) => Self::FRACTION,
            Value::String(_) => Self::STRING,
            Value::Array(_) => Self::ARRAY,
            Value::Object(_) => Self::OBJECT,
        }
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self & other != Self::NONE
    }

    pub(super) fn each(self) -> impl Iterator<Item = Self> {
        (0..u8::BITS)
            .map(|bit| Self(1 << bit))
            .filter(move |it| self.overlaps(*it))
    }
}

impl Default for Types {
    fn default() -> Self {
        Self::ALL
    }
}

impl BitAnd for Types {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl BitOr for Types {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl Not for Types {
    type Output = Self;

    fn not(self) -> Self {
        Self(!self.0) & Self::ALL
    }
}

impl fmt::Display for Types {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let redundant = if self.overlaps(Self::FRACTION) {
            Self::INTEGER
        } else {
            Self::NUMBER
        };
        let names = Self::NAMES
            .iter()
            .filter(|it| self.overlaps(it.1) && it.1 != redundant);
        match *self {
            Self::NONE => f.write_str("none"),
            Self::ALL => f.write_str("any"),
            _ => f.write_str(&names.map(|it| it.0).collect::<Vec<_>>().join(" or ")),
        }
    }
}
