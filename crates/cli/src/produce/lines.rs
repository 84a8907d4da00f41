//! Reading of lines from the input.

use std::borrow::Cow;

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use memchr::memmem::Finder;
use tokio::sync::mpsc;

use super::input::{Input, InputArgs};

/// The maximum number of bytes per read.
const BLOCK_BYTES: usize = 1 << 20;

impl Input {
    /// Reads in a separate thread. Each block contains complete lines. The last line
    /// does not need a newline.
    pub(crate) fn read_blocks(self, max_line_bytes: usize) -> mpsc::Receiver<Result<Bytes>> {
        let (sender, blocks) = mpsc::channel(2);
        std::thread::spawn(move || {
            let mut lines = LineBlocks::new(self, max_line_bytes);
            // Ends after the input, or when the receiver is dropped.
            while let Some(block) = lines.next_block().transpose() {
                let has_failed = block.is_err();
                if sender.blocking_send(block).is_err() || has_failed {
                    return;
                }
            }
        });
        blocks
    }
}

impl InputArgs {
    /// Splits a block into lines without their ends.
    pub(crate) fn lines<'a>(&self, block: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let is_raw = self.raw;
        split_lines(block).map(move |line| match is_raw {
            true => line,
            // Files that are joined with `cat` keep their byte order marks.
            false => {
                let line = line.strip_suffix(b"\r").unwrap_or(line);
                line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line)
            }
        })
    }
}

/// Returns the key and the value of a line. A line without the separator has no key.
pub(super) fn split_key<'a>(
    line: &'a [u8],
    separator: Option<&Finder<'_>>,
) -> (Option<&'a [u8]>, &'a [u8]) {
    match separator.and_then(|it| Some((it.find(line)?, it.needle().len()))) {
        Some((at, length)) => (Some(&line[..at]), &line[at + length..]),
        None => (None, line),
    }
}

/// Empty lines are often an accident of an editor, but an empty value is valid.
pub(crate) fn warn_of_empty_lines(count: u64) {
    if count > 0 {
        eprintln!("warning: {count} blank line(s) became records with an empty value");
    }
}

struct LineBlocks {
    input: Input,
    max_line_bytes: usize,
    /// The start of an incomplete line.
    rest: BytesMut,
    ended: bool,
}

impl LineBlocks {
    fn new(input: Input, max_line_bytes: usize) -> Self {
        Self {
            input,
            max_line_bytes,
            rest: BytesMut::new(),
            ended: false,
        }
    }

    /// Waits for at least one complete line and returns all complete lines that were read.
    fn next_block(&mut self) -> Result<Option<Bytes>> {
        let mut searched = 0;
        while !self.ended {
            let start = self.rest.len();
            if start > self.max_line_bytes {
                self.ended = true;
                bail!(
                    "a line is longer than {} bytes, the limit of a record",
                    self.max_line_bytes
                );
            }
            self.rest.resize(start + BLOCK_BYTES, 0);
            let read = self.input.read(&mut self.rest[start..]);
            self.rest.truncate(start + read.as_ref().unwrap_or(&0));
            self.ended = !matches!(read, Ok(1..));
            read?;
            self.normalize_from(start)?;
            if let Some(last) = memchr::memrchr(b'\n', &self.rest[searched..]) {
                return Ok(Some(self.rest.split_to(searched + last + 1).freeze()));
            }
            searched = self.rest.len();
        }
        let last = self.rest.split().freeze();
        Ok((!last.is_empty()).then_some(last))
    }

    fn normalize_from(&mut self, start: usize) -> Result<()> {
        let Some(normalizer) = &mut self.input.normalizer else {
            return Ok(());
        };
        let text = normalizer.push(&self.rest[start..], self.ended);
        if let Cow::Owned(text) = text.context("the input is not text, and --raw is not set")? {
            self.rest.truncate(start);
            self.rest.extend_from_slice(&text);
        }
        Ok(())
    }
}

fn split_lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = block;
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let end = memchr::memchr(b'\n', rest).unwrap_or(rest.len());
        let line = &rest[..end];
        rest = rest.get(end + 1..).unwrap_or_default();
        Some(line)
    })
}

#[cfg(test)]
mod tests {
    use super::LineBlocks;
    use crate::produce::input::{InputArgs, trickle};

    fn split(input: &[u8], step: usize) -> Vec<Vec<u8>> {
        split_with(true, input, step)
    }

    fn split_with(raw: bool, input: &[u8], step: usize) -> Vec<Vec<u8>> {
        let args = InputArgs {
            file: None,
            raw,
            encoding: None,
        };
        let mut blocks = LineBlocks::new(trickle(input, step, raw), 1 << 20);
        let mut found = Vec::new();
        while let Some(block) = blocks.next_block().unwrap() {
            found.extend(args.lines(&block).map(<[u8]>::to_vec));
        }
        found
    }

    #[test]
    fn lines_do_not_depend_on_the_size_of_reads() {
        for step in [1, 3, 1000] {
            assert_eq!(
                split(b"first\n\nthird\n", step),
                [&b"first"[..], b"", b"third"]
            );
            assert_eq!(split(b"a\r\nno end", step), [&b"a\r"[..], b"no end"]);
            assert!(split(b"", step).is_empty());
            assert_eq!(split(b"\n", step), [b""]);
        }
    }

    #[test]
    fn files_from_windows_give_the_lines_of_a_clean_file() {
        let text = "\u{feff}ada:größe\r\nbob\r\n";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for step in [1, 3, 1000] {
            for saved in [text.as_bytes(), &utf16] {
                let lines = split_with(false, saved, step);
                assert_eq!(lines, ["ada:größe".as_bytes(), b"bob"]);
            }
            assert_eq!(
                split(text.as_bytes(), step)[0],
                "\u{feff}ada:größe\r".as_bytes()
            );
        }
    }
}
