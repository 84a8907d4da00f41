//! Standard output that cannot control a terminal.
//!
//! Names and records come from other users. JSON escapes only some control characters, and a
//! terminal also obeys others, such as U+009B. The escapes here are valid in JSON's strings.

use std::{
    borrow::Cow,
    io::{self, IsTerminal, Stdout, Write},
    sync::LazyLock,
};

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Standard output for text. A file or a pipe gets the exact bytes.
#[derive(Debug)]
pub struct TextOutput(Stdout);

pub fn stdout() -> TextOutput {
    TextOutput(io::stdout())
}

impl TextOutput {
    pub fn is_terminal(&self) -> bool {
        *IS_TERMINAL
    }
}

impl Write for TextOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(&for_stdout(bytes))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Escapes the control characters except tabs and line feeds, if standard output is a terminal.
pub fn for_stdout(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !*IS_TERMINAL {
        return Cow::Borrowed(bytes);
    }
    let mut text = String::new();
    for character in String::from_utf8_lossy(bytes).chars() {
        match character.is_control() && !matches!(character, '\t' | '\n') {
            true => text.push_str(&format!("\\u{:04x}", u32::from(character))),
            false => text.push(character),
        }
    }
    Cow::Owned(text.into_bytes())
}
