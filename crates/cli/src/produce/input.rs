//! The file or the standard input from which a command reads records.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Seek, stdin},
    os::{fd::AsFd, unix::fs::FileExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use clap::Args;
use quipu_options::files::{Encoding, decode_if_marked};

#[derive(Clone, Debug, Args)]
pub(crate) struct InputArgs {
    /// The file to read [default: standard input]
    pub(super) file: Option<PathBuf>,
    /// Keep every byte except the line feeds. Without it, a byte order mark and the carriage return
    /// at the end of a line are removed, and UTF-16 is converted to UTF-8
    #[arg(long)]
    pub(super) raw: bool,
    /// Convert the input from this encoding to UTF-8, such as windows-1252 or shift_jis
    #[arg(long, value_name = "NAME", conflicts_with = "raw")]
    pub(super) encoding: Option<Encoding>,
}

/// An open input.
pub(crate) struct Input {
    reader: Box<dyn Read + Send>,
    pub(super) is_raw: bool,
    /// Whether a check has read the same bytes, and has printed its guesses.
    pub(super) is_checked: bool,
    /// Whether the user has said that each line is a record.
    pub(super) trusts_lines: bool,
    pub(super) is_file: bool,
}

impl InputArgs {
    pub(super) fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| *path != "-")
    }

    pub(crate) fn is_typed(&self) -> bool {
        self.file().is_none() && stdin().is_terminal()
    }

    pub(crate) fn open(&self) -> Result<Input> {
        Ok(self.open_twice()?.0)
    }

    /// Opens the input. For a regular file, this also returns a second reader of the same bytes.
    pub(super) fn open_twice(&self) -> Result<(Input, Option<Input>)> {
        let mut file = self.open_file()?;
        let mut again = None;
        let is_file = file.metadata()?.is_file();
        if is_file {
            let (position, file) = (file.stream_position()?, file.try_clone()?);
            again = Some(self.input(Box::new(ReadAt { file, position }), is_file));
        }
        Ok((self.input(Box::new(file), is_file), again))
    }

    fn input(&self, saved: Box<dyn Read + Send>, is_file: bool) -> Input {
        let input = match self.encoding {
            Some(encoding) => Input::new(encoding.decode(saved), self.raw),
            None => Input::new(saved, self.raw),
        };
        Input { is_file, ..input }
    }

    #[expect(clippy::disallowed_methods, reason = "the user's own file")]
    fn open_file(&self) -> Result<File> {
        let Some(path) = self.file() else {
            return Ok(stdin().as_fd().try_clone_to_owned()?.into());
        };
        ensure!(
            !path.is_dir(),
            "{} is a directory: name a file",
            path.display()
        );
        File::open(path).with_context(|| {
            format!(
                "cannot read the file {} (to send a text, pipe it to the command)",
                path.display()
            )
        })
    }
}

/// Reads a file without moving the position that its descriptors share.
struct ReadAt {
    file: File,
    position: u64,
}

impl Read for ReadAt {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.position)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Input {
    pub(super) fn new(reader: Box<dyn Read + Send>, is_raw: bool) -> Self {
        Self {
            reader: match is_raw {
                true => reader,
                false => decode_if_marked(reader),
            },
            is_checked: false,
            trusts_lines: is_raw,
            is_file: false,
            is_raw,
        }
    }

    /// Reads the next bytes. Returns 0 at the end.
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
    Input::new(
        Box::new(Trickle(io::Cursor::new(bytes.to_vec()), step)),
        is_raw,
    )
}
