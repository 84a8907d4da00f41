//! Text as editors save it: in UTF-8 with or without a byte order mark, or in UTF-16 with one.
//!
//! UTF-16 needs the feature `utf16`. It is optional, because `encoding_rs` has large tables, which
//! the users of the client would otherwise compile.

use std::borrow::Cow;

/// The reason why bytes are not text. The messages never quote the bytes, which can be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidText {
    #[error("line {0} is not valid UTF-8: save the text as UTF-8")]
    NotUtf8(usize),
    #[error("the text is not valid {0}, which its byte order mark names: save it as UTF-8")]
    ContradictsMark(&'static str),
    #[error("the text has NUL bytes, as UTF-32 and unmarked UTF-16 have: save it as UTF-8")]
    HasNul,
}

/// Returns the text of a file or of a request.
///
/// # Errors
/// Returns the errors of [`normalize`], and one if the result is not UTF-8 or has a NUL.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let text = normalize(bytes)?;
    if text.contains(&0) {
        return Err(InvalidText::HasNul);
    }
    String::from_utf8(text.into_owned()).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        InvalidText::NotUtf8(valid.split(|byte| *byte == b'\n').count())
    })
}

/// Converts text with a byte order mark to UTF-8 without one. Other bytes stay as they are.
///
/// # Errors
/// Returns an error if the bytes are not valid in the encoding of their mark.
#[cfg(feature = "utf16")]
pub fn normalize(bytes: &[u8]) -> Result<Cow<'_, [u8]>, InvalidText> {
    let Some((encoding, mark_bytes)) = encoding_rs::Encoding::for_bom(bytes) else {
        return Ok(bytes.into());
    };
    let text = encoding.decode_without_bom_handling_and_without_replacement(&bytes[mark_bytes..]);
    let text = text.ok_or(InvalidText::ContradictsMark(encoding.name()))?;
    Ok(text.into_owned().into_bytes().into())
}

/// Removes the byte order mark of UTF-8.
///
/// # Errors
/// Returns none. The signature is the same as with the feature `utf16`.
#[cfg(not(feature = "utf16"))]
pub fn normalize(bytes: &[u8]) -> Result<Cow<'_, [u8]>, InvalidText> {
    let unmarked = bytes.strip_prefix("\u{feff}".as_bytes());
    Ok(unmarked.unwrap_or(bytes).into())
}

#[cfg(all(test, feature = "utf16"))]
mod tests {
    use super::{InvalidText, decode, normalize};

    const TEXT: &str = "ada:größe 🧶\r\nbob\n";

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn each_way_to_save_gives_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");
        for saved in [
            TEXT.into(),
            marked.clone().into_bytes(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&saved).as_deref(), Ok(TEXT));
        }
    }

    #[test]
    fn other_bytes_are_refused_and_never_replaced() {
        let broken = InvalidText::ContradictsMark;
        for (saved, error) in [
            (&b"one\ngr\xf6\xdfe"[..], InvalidText::NotUtf8(2)),
            (b"a\0b\0", InvalidText::HasNul),
            (b"\xc9\0m\0", InvalidText::HasNul),
            (b"\0a\0b", InvalidText::HasNul),
            (b"\xff\xfe\0\0a\0\0\0", InvalidText::HasNul),
            (b"\xef\xbb\xbfgr\xf6\xdfe", broken("UTF-8")),
            (b"\xff\xfea\0b", broken("UTF-16LE")),
            (b"\xff\xfea\0\x3e\xd8", broken("UTF-16LE")),
        ] {
            assert_eq!(decode(saved), Err(error), "{saved:?}");
        }
        assert_eq!(*normalize(b"gr\xf6\xdfe").unwrap(), *b"gr\xf6\xdfe");
    }
}
