//! Reads the arguments of a command.

use std::{ops::Range, time::Duration};

use bytes::Bytes;

use crate::{
    reply::{Error, require, shown},
    store::Key,
};

pub(crate) const NO_INTEGER: &str = "value is not an integer or out of range";
pub(crate) const NO_FLOAT: &str = "value is not a valid float";
const MAX_KEYWORD_BYTES: usize = 24;
const MAX_FLOAT_BYTES: usize = 5 << 10;
/// Leaves room to add the time of day.
const MAX_TIME_MS: i64 = i64::MAX / 2;

/// Accepts only the form in which integers are printed.
pub(crate) fn parse_integer(word: &[u8]) -> Option<i64> {
    let is_plain = matches!(word, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    (is_plain && word.len() <= 20).then(|| str::from_utf8(word).ok()?.parse().ok())?
}

/// Accepts infinity by its name, but neither an overflow nor NaN.
pub(crate) fn parse_float(word: &[u8]) -> Option<f64> {
    let text = (word.len() <= MAX_FLOAT_BYTES).then(|| str::from_utf8(word).ok())??;
    let number: f64 = text.parse().ok()?;
    let is_named = number.is_infinite() && !word.iter().any(u8::is_ascii_digit);
    (number.is_finite() || is_named).then_some(number)
}

/// Returns the ranks between two indexes, including both. Negative ones count from the end.
pub(crate) fn ranks(first: i64, last: i64, len: usize) -> Range<usize> {
    let len = len as i64;
    let from_start = |index: i64| if index < 0 { index + len } else { index };
    let start = from_start(first).clamp(0, len);
    start as usize..from_start(last).saturating_add(1).clamp(start, len) as usize
}

/// The words of a command whose arity is checked. The first one is its name.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) name: &'static str,
    pub(crate) database: u8,
    pub(crate) words: &'a [Bytes],
}

impl<'a> Call<'a> {
    pub(crate) fn len(self) -> usize {
        self.words.len()
    }

    pub(crate) fn word(self, index: usize) -> Result<&'a Bytes, Error> {
        self.words.get(index).ok_or_else(Error::syntax)
    }

    /// Returns a word in lower case, or an empty string if it is missing.
    pub(crate) fn keyword(self, index: usize) -> String {
        let word = self
            .words
            .get(index)
            .filter(|it| it.len() <= MAX_KEYWORD_BYTES);
        let word = word.and_then(|it| str::from_utf8(it).ok());
        word.unwrap_or_default().to_ascii_lowercase()
    }

    /// Returns whether a word is the second of two choices.
    pub(crate) fn choice(self, index: usize, choices: [&str; 2]) -> Result<bool, Error> {
        let word = self.keyword(index);
        let position = choices.iter().position(|it| *it == word);
        position.map(|it| it == 1).ok_or_else(Error::syntax)
    }

    /// Fails if the command has more words than this.
    pub(crate) fn at_most(self, words: usize) -> Result<(), Error> {
        (self.len() <= words)
            .then_some(())
            .ok_or_else(Error::syntax)
    }

    pub(crate) fn key(self, index: usize) -> Key {
        Key::new(self.database, &self.words[index])
    }

    pub(crate) fn keys(self, first: usize) -> impl Iterator<Item = Key> {
        (first..self.len()).map(move |it| self.key(it))
    }

    pub(crate) fn pairs(self, first: usize) -> Result<&'a [[Bytes; 2]], Error> {
        match self.words[first..].as_chunks() {
            (pairs, []) => Ok(pairs),
            _ => Err(Error::arity(self.name)),
        }
    }

    pub(crate) fn integer(self, index: usize) -> Result<i64, Error> {
        parse_integer(self.word(index)?).ok_or_else(|| Error::new(NO_INTEGER))
    }

    pub(crate) fn float(self, index: usize) -> Result<f64, Error> {
        parse_float(self.word(index)?).ok_or_else(|| Error::new(NO_FLOAT))
    }

    pub(crate) fn at_least(self, index: usize, min: usize, error: &str) -> Result<usize, Error> {
        let number = parse_integer(self.word(index)?).and_then(|it| it.try_into().ok());
        number
            .filter(|it| *it >= min)
            .ok_or_else(|| Error::new(error))
    }

    /// Returns the optional count of a pop, which follows the key.
    pub(crate) fn pop_count(self) -> Result<Option<usize>, Error> {
        self.at_most(3)?;
        let count = || self.at_least(2, 0, "value is out of range, must be positive");
        (self.len() == 3).then(count).transpose()
    }

    /// Returns the time of day for an expiry. `form` is a command or an option. It begins with `p`
    /// for milliseconds, and ends with `at` for a time of day.
    pub(crate) fn expiry(self, index: usize, form: &str, now_ms: i64) -> Result<i64, Error> {
        let unit = if form.starts_with('p') { 1 } else { 1000 };
        let min = if form.contains("expire") {
            -MAX_TIME_MS
        } else {
            1
        };
        let ms = match self.integer(index)?.checked_mul(unit) {
            Some(ms) if form.ends_with("at") => ms.clamp(-MAX_TIME_MS, MAX_TIME_MS),
            ms => ms.unwrap_or(i64::MAX),
        };
        if !(min..=MAX_TIME_MS).contains(&ms) {
            return Err(Error::new(format!(
                "invalid expire time in '{}' command",
                self.name
            )));
        }
        Ok(ms + if form.ends_with("at") { 0 } else { now_ms })
    }

    /// Returns the timeout of a blocking command, or `None` for an endless one.
    pub(crate) fn timeout(self) -> Result<Option<Duration>, Error> {
        let index = if self.name.ends_with("mpop") {
            1
        } else {
            self.len() - 1
        };
        let seconds = parse_float(self.word(index)?);
        let seconds =
            seconds.ok_or_else(|| Error::new("timeout is not a float or out of range"))?;
        let ms = (seconds * 1000.0).ceil() as i64;
        require(ms >= 0, "timeout is negative")?;
        require(ms <= MAX_TIME_MS, "timeout is out of range")?;
        Ok((ms > 0).then(|| Duration::from_millis(ms as u64)))
    }

    pub(crate) fn unknown_subcommand(self, known: &str) -> Error {
        let (word, name) = (shown(&self.words[1]), self.name.to_uppercase());
        Error::new(format!(
            "unknown subcommand '{word}': Quipu has {name} {known}"
        ))
    }
}
