//! Reading of lines from the input.

use anyhow::{Result, bail};
use bytes::{Bytes, BytesMut};
use memchr::memmem::Finder;
use tokio::sync::mpsc;

use super::{
    framing,
    input::{Input, InputArgs},
};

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
    has_lines: bool,
    ended: bool,
}

impl LineBlocks {
    fn new(input: Input, max_line_bytes: usize) -> Self {
        Self {
            input,
            max_line_bytes,
            rest: BytesMut::new(),
            has_lines: false,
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
            // A decoder can return a few bytes, which would be too few to judge a file.
            if self.input.is_file && !self.has_lines && self.rest.len() < BLOCK_BYTES {
                continue;
            }
            if let Some(last) = memchr::memrchr(b'\n', &self.rest[searched..]) {
                let lines = self.rest.split_to(searched + last + 1).freeze();
                self.inspect(&lines)?;
                return Ok(Some(lines));
            }
            searched = self.rest.len();
        }
        let last = self.rest.split().freeze();
        self.inspect(&last)?;
        Ok((!last.is_empty()).then_some(last))
    }

    /// A pipe is judged by its start, so that one odd line does not end a long stream. Lines can
    /// hold any bytes, so NUL is no error.
    fn inspect(&mut self, lines: &[u8]) -> Result<()> {
        let (is_first, input) = (!self.has_lines, &self.input);
        self.has_lines |= !lines.trim_ascii().is_empty();
        if is_first && !input.is_raw && !input.is_checked && lines.contains(&0) {
            eprintln!(
                "warning: the input has NUL bytes, which are kept: if it is text in UTF-16, give --encoding utf-16le or utf-16be"
            );
        }
        if input.trusts_lines || input.is_checked {
            return Ok(());
        }
        if input.is_file {
            framing::check_line_ends(lines)?;
        } else if is_first {
            framing::check_line_ends(split_lines(lines).next().unwrap_or_default())?;
        }
        match is_first {
            true => framing::check_json(lines, input.is_file && self.rest.is_empty()),
            false => Ok(()),
        }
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

    #[test]
    fn bytes_that_contradict_their_mark_are_refused_and_unmarked_ones_kept() {
        for saved in [
            &b"\xff\xfea\0\n\0\x3e\xd8\n\0"[..],
            b"\xef\xbb\xbfa\ngr\xf6\xdfe\n",
        ] {
            let mut blocks = LineBlocks::new(trickle(saved, 1, false), 100);
            assert_eq!(blocks.next_block().unwrap().unwrap(), "a\n");
            let error = format!("{:#}", blocks.next_block().unwrap_err());
            assert!(error.contains("line 2 is not valid UTF-"), "{error}");
        }
        assert_eq!(split_with(false, b"gr\xf6\xdfe\n", 1), [b"gr\xf6\xdfe"]);
    }
}
