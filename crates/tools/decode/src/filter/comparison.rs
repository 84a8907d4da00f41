//! Compares a part of a record with the value of a condition.

use std::{borrow::Cow, cmp::Ordering};

use regex::bytes::{Regex, RegexBuilder};
use serde_json::Value;

use crate::time;

const MAX_REGEX_BYTES: usize = 1 << 20;
/// A parsed document takes up to 30 times the memory of its text.
const MAX_JSON_BYTES: usize = 1 << 20;

/// A part of a record.
#[derive(Clone, Copy, Debug)]
pub(super) enum Found<'a> {
    Missing,
    /// A whole key, value or header.
    Bytes(&'a [u8]),
    /// The JSON of a field.
    Json(&'a str),
}

impl<'a> Found<'a> {
    /// Returns the content of a text, and the JSON of any other value. Null has neither.
    fn content(self) -> Option<(Cow<'a, [u8]>, IsText)> {
        let json = match self {
            Self::Missing | Self::Json("null") => return None,
            Self::Bytes(bytes) => return Some((bytes.into(), true)),
            Self::Json(json) => json,
        };
        Some(match serde_json::from_str::<String>(json) {
            Ok(text) => (text.into_bytes().into(), true),
            Err(_) => (json.as_bytes().into(), false),
        })
    }
}

type IsText = bool;

#[derive(Clone, Debug)]
pub(super) enum Comparison {
    Equal { operand: Operand, is_negated: bool },
    Order(Operand, &'static [Ordering]),
    Pattern(Regex),
}

#[derive(Clone, Debug)]
pub(super) struct Operand {
    text: String,
    /// A value in quotes is only text.
    is_quoted: bool,
    number: Option<Number>,
    micros: Option<i64>,
}

/// Returns whether a value goes on like a further condition, as in `c042, amount>500`. A value in
/// JSON can contain anything.
fn has_condition(value: &str) -> bool {
    let is_name = |it: char| it.is_alphanumeric() || "_.-".contains(it);
    let begins_one = |text: &str| {
        let rest = text.trim_start_matches(is_name).trim_start();
        let has_operator = rest.starts_with(['=', '<', '>', '~']) || rest.starts_with("!=");
        text.starts_with(is_name) && has_operator
    };
    let mut separators = value.match_indices([' ', ',', ';', '&']);
    !value.starts_with(['{', '[']) && separators.any(|(at, _)| begins_one(&value[at + 1..]))
}

impl Comparison {
    /// Reads an operator and a value.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        use Ordering::{Equal, Greater, Less};
        let length = text.find(|it| !"=!<>~".contains(it)).unwrap_or(text.len());
        let (operator, operand) = text.split_at(length);
        let operand = Operand::parse(operand.trim())?;
        if !operand.is_quoted && !operator.ends_with('~') && has_condition(&operand.text) {
            return Err("join conditions with `and`, or put the value in quotes".into());
        }
        if !operand.is_quoted
            && operator.starts_with(['<', '>'])
            && operand.text.contains(['<', '>'])
        {
            return Err("write a range as n>10 and n<20, or put the value in quotes".into());
        }
        if !operand.is_quoted && operand.text.starts_with(['“', '„', '‘']) {
            return Err("use straight quotes around the value".into());
        }
        let is_text = !operand.is_quoted && operand.number.is_none() && operand.micros.is_none();
        let looks_ordered = operand
            .text
            .starts_with(|it: char| it.is_ascii_digit() || "@+-".contains(it));
        // As text, 5 would be greater than 1,000.
        if operator.starts_with(['<', '>']) && is_text && looks_ordered {
            return Err("write a number such as 1000.5, a time such as 2026-11-24T10:00:00Z, or text in quotes".into());
        }
        Ok(match operator {
            "=" | "==" | "!=" => Self::Equal {
                operand,
                is_negated: operator == "!=",
            },
            "<" => Self::Order(operand, &[Less]),
            "<=" => Self::Order(operand, &[Less, Equal]),
            ">" => Self::Order(operand, &[Greater]),
            ">=" => Self::Order(operand, &[Greater, Equal]),
            "~" | "=~" => {
                let built = RegexBuilder::new(&operand.text)
                    .size_limit(MAX_REGEX_BYTES)
                    .build();
                Self::Pattern(built.map_err(|error| error.to_string())?)
            }
            _ => {
                return Err(format!(
                    "{operator} is no operator: use one of = != < <= > >= ~"
                ));
            }
        })
    }

    pub(super) fn equal_to(text: &str) -> Self {
        Self::Equal {
            operand: Operand::new(text, false),
            is_negated: false,
        }
    }

    /// Returns the text that a whole key or value must have, unless it is missing.
    pub(super) fn required_text(&self) -> Option<&str> {
        match self {
            Self::Equal {
                operand,
                is_negated: false,
            } => Some(&operand.text),
            _ => None,
        }
    }

    /// The caller negates, because a record can have several headers with one name.
    pub(super) fn is_negated(&self) -> bool {
        matches!(
            self,
            Self::Equal {
                is_negated: true,
                ..
            }
        )
    }

    pub(super) fn is_met(&self, found: Found<'_>) -> bool {
        match (self, found.content()) {
            (Self::Equal { operand, .. }, None) => !operand.is_quoted && operand.text == "null",
            (_, None) => false,
            (Self::Equal { operand, .. }, Some((text, true))) => *text == *operand.text.as_bytes(),
            (Self::Equal { operand, .. }, Some((json, false))) => operand.equals_json(&json),
            (Self::Order(operand, allowed), Some((content, _))) => operand
                .order_of(&content)
                .is_some_and(|it| allowed.contains(&it)),
            (Self::Pattern(pattern), Some((content, _))) => pattern.is_match(&content),
        }
    }
}

impl Operand {
    fn parse(text: &str) -> Result<Self, String> {
        match text.chars().next() {
            None => Err("the value is missing: write \"\" for an empty text".into()),
            Some(quote @ ('"' | '\'')) => match text[1..].strip_suffix(quote) {
                Some(inner) => Ok(Self::new(inner, true)),
                None => Err(format!("the value must end with {quote}")),
            },
            Some(_) => Ok(Self::new(text, false)),
        }
    }

    fn new(text: &str, is_quoted: bool) -> Self {
        Self {
            text: text.to_owned(),
            is_quoted,
            number: Number::parse(text).filter(|_| !is_quoted),
            // Positions have this mark before a time.
            micros: micros(text.strip_prefix('@').unwrap_or(text)),
        }
    }

    fn equals_json(&self, json: &[u8]) -> bool {
        if self.number.is_some() {
            return self.order_of(json) == Some(Ordering::Equal);
        }
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).ok();
        let expected = parse(self.text.as_bytes()).filter(|_| !self.is_quoted);
        expected.is_some_and(|it| json.len() <= MAX_JSON_BYTES && parse(json) == Some(it))
    }

    /// Decimals are often text, so a number compares with those too.
    fn order_of(&self, content: &[u8]) -> Option<Ordering> {
        let text = str::from_utf8(content).ok();
        match (self.number, self.micros) {
            (Some(number), _) => Number::parse(text?)?.compare(number),
            (None, Some(time)) => Some(micros(text?)?.cmp(&time)),
            (None, None) => Some(content.cmp(self.text.as_bytes())),
        }
    }
}

/// A date means its midnight, and a time without a zone is in UTC.
fn micros(text: &str) -> Option<i64> {
    if Number::parse(text).is_some() {
        return None;
    }
    let midnight = || Some(i64::from(time::date(text)?) * 86_400_000_000);
    time::parse(text, None)
        .map(|it| it.micros)
        .or_else(midnight)
}

/// A double cannot tell large ids apart.
#[derive(Clone, Copy, Debug)]
struct Number {
    whole: Option<i128>,
    rounded: f64,
}

impl Number {
    fn parse(text: &str) -> Option<Self> {
        Some(Self {
            whole: text.parse().ok(),
            rounded: text.parse().ok().filter(|it: &f64| it.is_finite())?,
        })
    }

    fn compare(self, other: Self) -> Option<Ordering> {
        match self.whole.zip(other.whole) {
            Some((left, right)) => Some(left.cmp(&right)),
            None => self.rounded.partial_cmp(&other.rounded),
        }
    }
}
