//! Text for commands that people paste into a shell.

use std::borrow::Cow;

/// Quotes a word for a POSIX shell, if it needs quotes.
pub fn shell_word(text: &str) -> Cow<'_, str> {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/._-:,@".contains(it);
    match text.chars().all(is_plain) {
        true => text.into(),
        false => format!("'{}'", text.replace('\'', r"'\''")).into(),
    }
}
