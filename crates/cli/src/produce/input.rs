//! The file or the standard input from which a command reads records.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, stdin},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_model::text::Normalizer;

#[derive(Clone, Debug, Args)]
pub(crate) struct InputArgs {
    /// The file to read [default: standard input]
    pub(super) file: Option<PathBuf>,
    /// Keep every byte except the line feeds. Without it, a byte order mark and the carriage return
    /// at the end of a line are removed, and UTF-16 is converted to UTF-8
    #[arg(long)]
    pub(super) raw: bool,
}

/// An open input.
pub(crate) struct Input {
    reader: Box<dyn Read + Send>,
    /// `None` if the input is raw.
    pub(super) normalizer: Option<Normalizer>,
}

impl InputArgs {
    pub(super) fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| *path != "-")
    }

    pub(crate) fn is_typed(&self) -> bool {
        self.file().is_none() && stdin().is_terminal()
    }

    #[expect(clippy::disallowed_methods, reason = "the user's own file")]
    pub(crate) fn open(&self) -> Result<Input> {
        let Some(path) = self.file() else {
            return Ok(Input::new(stdin(), self.raw));
        };
        ensure!(
            !path.is_dir(),
            "{} is a directory: name a file",
            path.display()
        );
        let file = File::open(path).with_context(|| {
            format!(
                "cannot read the file {} (to send a text, pipe it to the command)",
                path.display()
            )
        })?;
        Ok(Input::new(file, self.raw))
    }
}

impl Input {
    pub(super) fn new(reader: impl Read + Send + 'static, is_raw: bool) -> Self {
        Self {
            reader: Box::new(reader),
            normalizer: (!is_raw).then(Normalizer::default),
        }
    }

    /// Reads bytes as they are saved. Returns 0 at the end.
    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        loop {
            match self.reader.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return read.context("cannot read the input"),
            }
        }
    }
}

/// Returns an input that gives `step` bytes at a time.
#[cfg(test)]
pub(super) fn trickle(bytes: &[u8], step: usize, is_raw: bool) -> Input {
    struct Trickle(io::Cursor<Vec<u8>>, usize);

    impl Read for Trickle {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let count = self.1.min(buffer.len());
            self.0.read(&mut buffer[..count])
        }
    }
    Input::new(Trickle(io::Cursor::new(bytes.to_vec()), step), is_raw)
}
