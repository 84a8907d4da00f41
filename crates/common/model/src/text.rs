//! Text as editors save it: in UTF-8 with or without a byte order mark, or in UTF-16.

use std::borrow::Cow;

/// The number of bytes that identify an encoding.
const PREFIX_BYTES: usize = 4;

/// The reason why bytes are not text. The messages never quote the bytes, which can be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidText {
    #[error("line {0} is not valid UTF-8: save the text as UTF-8")]
    NotUtf8(usize),
    #[error("the text has the byte order mark of UTF-16, but is not valid: save it as UTF-8")]
    BrokenUtf16,
    #[error("the text looks like UTF-16 without a byte order mark: save it as UTF-8")]
    UnmarkedUtf16,
    #[error("the text has the byte order mark of UTF-32: save it as UTF-8")]
    Utf32,
}

/// Returns the text of a file or of a request.
///
/// # Errors
/// Returns an error if the bytes are neither UTF-8 nor UTF-16 with a byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    String::from_utf8(normalize(bytes)?.into_owned()).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        InvalidText::NotUtf8(valid.split(|byte| *byte == b'\n').count())
    })
}

/// Removes a byte order mark, and converts UTF-16 to UTF-8. Other bytes stay as they are.
///
/// # Errors
/// Returns an error if the bytes are in UTF-32, or in UTF-16 that is invalid or has no mark.
pub fn normalize(bytes: &[u8]) -> Result<Cow<'_, [u8]>, InvalidText> {
    Normalizer::default().push(bytes, true)
}

/// Does the work of [`normalize`] for a stream.
#[derive(Debug, Default)]
pub struct Normalizer {
    encoding: Option<Encoding>,
    /// The start of the stream while its encoding is unknown, and later an incomplete character.
    held: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
enum Encoding {
    Unchanged,
    Utf16(fn([u8; 2]) -> u16),
}

impl Normalizer {
    /// Converts the next bytes of the stream. A borrowed result is `bytes`, whole.
    ///
    /// # Errors
    /// Returns the errors of [`normalize`].
    pub fn push<'a>(
        &mut self,
        bytes: &'a [u8],
        is_last: bool,
    ) -> Result<Cow<'a, [u8]>, InvalidText> {
        if let Some(Encoding::Unchanged) = self.encoding {
            return Ok(Cow::Borrowed(bytes));
        }
        self.held.extend_from_slice(bytes);
        // A short line that was typed must not wait for further input.
        let is_known = is_last || self.held.len() >= PREFIX_BYTES || self.held.contains(&b'\n');
        if self.encoding.is_none() && is_known {
            let (encoding, mark_bytes) = identify(&self.held)?;
            self.held.drain(..mark_bytes);
            self.encoding = Some(encoding);
        }
        Ok(Cow::Owned(match self.encoding {
            None => Vec::new(),
            Some(Encoding::Unchanged) => std::mem::take(&mut self.held),
            Some(Encoding::Utf16(unit)) => self.take_utf16(unit, is_last)?.into_bytes(),
        }))
    }

    fn take_utf16(
        &mut self,
        unit: fn([u8; 2]) -> u16,
        is_last: bool,
    ) -> Result<String, InvalidText> {
        let pairs = self.held.as_chunks().0.iter();
        let mut units: Vec<u16> = pairs.map(|pair| unit(*pair)).collect();
        // The second half of a surrogate pair has not arrived yet.
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.held.drain(..2 * units.len());
        if is_last && !self.held.is_empty() {
            return Err(InvalidText::BrokenUtf16);
        }
        String::from_utf16(&units).map_err(|_| InvalidText::BrokenUtf16)
    }
}

/// Returns the encoding, and the length of its byte order mark.
fn identify(start: &[u8]) -> Result<(Encoding, usize), InvalidText> {
    match start {
        [0xef, 0xbb, 0xbf, ..] => Ok((Encoding::Unchanged, 3)),
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => Err(InvalidText::Utf32),
        [0xff, 0xfe, ..] => Ok((Encoding::Utf16(u16::from_le_bytes), 2)),
        [0xfe, 0xff, ..] => Ok((Encoding::Utf16(u16::from_be_bytes), 2)),
        [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..] => {
            Err(InvalidText::UnmarkedUtf16)
        }
        _ => Ok((Encoding::Unchanged, 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::{InvalidText, Normalizer, decode, normalize};

    const TEXT: &str = "ada:größe 🧶\r\nbob\n";

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn each_way_to_save_gives_the_same_text_in_reads_of_any_size() {
        let marked = format!("\u{feff}{TEXT}");
        for saved in [
            TEXT.into(),
            marked.clone().into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(TEXT));
            for size in 1..=5 {
                let mut normalizer = Normalizer::default();
                let mut text = Vec::new();
                for chunk in saved.chunks(size) {
                    text.extend_from_slice(&normalizer.push(chunk, false).unwrap());
                }
                text.extend_from_slice(&normalizer.push(&[], true).unwrap());
                assert_eq!(text, TEXT.as_bytes(), "{saved:?} in reads of {size}");
            }
        }
    }

    #[test]
    fn short_line_does_not_wait_for_more() {
        assert_eq!(*Normalizer::default().push(b"a\n", false).unwrap(), *b"a\n");
    }

    #[test]
    fn other_encodings_are_named() {
        for (saved, error) in [
            (&b"one\ngr\xf6\xdfe"[..], InvalidText::NotUtf8(2)),
            (b"a\0b\0", InvalidText::UnmarkedUtf16),
            (b"\xc9\0m\0", InvalidText::UnmarkedUtf16),
            (b"\0a\0b", InvalidText::UnmarkedUtf16),
            (b"\xff\xfe\0\0a\0\0\0", InvalidText::Utf32),
            (b"\xff\xfea\0b", InvalidText::BrokenUtf16),
            (b"\xff\xfea\0\x3e\xd8", InvalidText::BrokenUtf16),
        ] {
            assert_eq!(decode(saved), Err(error), "{saved:?}");
        }
        assert_eq!(*normalize(b"gr\xf6\xdfe").unwrap(), *b"gr\xf6\xdfe");
    }
}
