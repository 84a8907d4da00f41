//! The types in the JSON of decoded values, in one form for all formats of schemas.

mod avro;
mod connect;
mod json;
mod protobuf;

pub use self::connect::{Coded, of_connect};
pub(crate) use self::{
    avro::outline as of_avro, json::outline as of_json, protobuf::outline as of_protobuf,
};

/// A short schema can use its named types so often that it expands to billions of fields.
const MAX_EXPANDED_FIELDS: usize = 10_000;
/// No column has more levels of objects and arrays.
const MAX_DEPTH: usize = 17;

/// The type of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outline {
    /// The schema leaves the type open.
    Any,
    /// Only null.
    Null,
    /// `true` or `false`.
    Boolean,
    /// An integer of up to 64 bits.
    Integer,
    /// Any number.
    Float,
    /// A string.
    Text,
    /// A string with Base64.
    Bytes,
    /// A string with a time in RFC 3339.
    Timestamp,
    /// A string with a date.
    Date,
    /// Digits, in a string or as a number.
    Decimal {
        /// The number of all digits.
        precision: usize,
        /// The number of digits after the point.
        scale: usize,
    },
    /// A string with a decimal whose scale varies.
    Digits,
    /// A value that must be converted to show its meaning.
    Coded(Coded),
    /// A map, a recursive type, or a type beyond the limits of an outline.
    Json,
    /// An array.
    List(Box<Outline>),
    /// An object.
    Record(Record),
    /// One of these, which are no unions themselves.
    Union(Vec<Outline>),
}

/// An object with known fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The full name of a record or a message, or the title of a JSON Schema. It can be empty.
    pub name: String,
    /// The fields, in the order of the schema. Those of a JSON Schema are sorted.
    pub fields: Vec<Field>,
}

/// A field of a [`Record`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The name in the JSON.
    pub name: String,
    /// The type.
    pub outline: Outline,
    /// The earlier names in Avro.
    pub aliases: Vec<String>,
    /// The number in Protobuf, which stays if the name changes.
    pub number: Option<u32>,
    /// The JSON of the value that a reader takes if the writer's schema lacks the field.
    pub default: Option<String>,
    /// Whether a JSON Schema requires the field.
    pub is_required: bool,
}

impl Field {
    /// Creates a field that has only a name and a type.
    pub fn new(name: &str, outline: Outline) -> Self {
        Self {
            name: name.to_owned(),
            outline,
            aliases: Vec::new(),
            number: None,
            default: None,
            is_required: false,
        }
    }
}

impl Outline {
    fn union(branches: impl IntoIterator<Item = Self>) -> Self {
        let mut flat = Vec::new();
        for branch in branches {
            match branch {
                Self::Any => return Self::Any,
                Self::Union(inner) => flat.extend(inner),
                other => flat.push(other),
            }
        }
        match <[Self; 1]>::try_from(flat) {
            Ok([only]) => only,
            Err(flat) => Self::Union(flat),
        }
    }

    fn all_branches(&self) -> &[Self] {
        match self {
            Self::Union(branches) => branches,
            single => std::slice::from_ref(single),
        }
    }

    /// Returns the types that a value other than null can have.
    pub fn branches(&self) -> impl Iterator<Item = &Self> + Clone {
        self.all_branches().iter().filter(|it| **it != Self::Null)
    }

    /// Returns the type of all values other than null, if they have one.
    pub fn single(&self) -> Option<&Self> {
        let mut branches = self.branches();
        branches.next().filter(|_| branches.next().is_none())
    }

    /// Returns the branches that are objects.
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.branches().filter_map(|it| match it {
            Self::Record(record) => Some(record),
            _ => None,
        })
    }

    /// Returns the type of the items, if a branch is an array.
    pub fn item(&self) -> Option<&Self> {
        self.branches().find_map(|it| match it {
            Self::List(item) => Some(&**item),
            _ => None,
        })
    }

    pub(crate) fn is_nullable(&self) -> bool {
        self.all_branches().contains(&Self::Null)
    }
}
