//! Reading of lines from standard input.

use std::io::{self, Read};

use anyhow::{Context, Result, bail};
use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;

/// The maximum number of bytes per read.
const BLOCK_BYTES: usize = 1 << 20;

/// Reads standard input in a separate thread. Each block contains complete lines. The last line
/// does not need a newline.
pub(crate) fn read_blocks(max_line_bytes: usize) -> mpsc::Receiver<Result<Bytes>> {
    let (sender, blocks) = mpsc::channel(2);
    std::thread::spawn(move || {
        let mut lines = LineBlocks::new(io::stdin().lock(), max_line_bytes);
        // Ends after the input, or when the receiver is dropped.
        while let Some(block) = lines.next_block().transpose() {
            if sender.blocking_send(block).is_err() {
                return;
            }
        }
    });
    blocks
}

#[derive(Debug)]
struct LineBlocks<R> {
    input: R,
    max_line_bytes: usize,
    /// The start of an incomplete line.
    rest: BytesMut,
    ended: bool,
}

impl<R: Read> LineBlocks<R> {
    fn new(input: R, max_line_bytes: usize) -> Self {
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
            let read = read_retrying(&mut self.input, &mut self.rest[start..]);
            self.rest.truncate(start + read.as_ref().unwrap_or(&0));
            self.ended = !matches!(read, Ok(1..));
            read.context("cannot read standard input")?;
            if let Some(last) = memchr::memrchr(b'\n', &self.rest[searched..]) {
                return Ok(Some(self.rest.split_to(searched + last + 1).freeze()));
            }
            searched = self.rest.len();
        }
        let last = self.rest.split().freeze();
        Ok((!last.is_empty()).then_some(last))
    }
}

fn read_retrying(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        match input.read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            read => return read,
        }
    }
}

/// Splits a block into lines without their newlines.
pub(crate) fn lines(block: &[u8]) -> impl Iterator<Item = &[u8]> {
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
    use std::io::{self, Read};

    use super::{LineBlocks, lines};

    /// A reader that returns a few bytes at a time.
    struct Trickle<'a>(&'a [u8], usize);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            let count = self.1.min(self.0.len()).min(buffer.len());
            let (now, later) = self.0.split_at(count);
            buffer[..count].copy_from_slice(now);
            self.0 = later;
            Ok(count)
        }
    }

    fn split(input: &[u8], step: usize) -> Vec<Vec<u8>> {
        let mut blocks = LineBlocks::new(Trickle(input, step), 1 << 20);
        let mut found = Vec::new();
        while let Some(block) = blocks.next_block().unwrap() {
            found.extend(lines(&block).map(<[u8]>::to_vec));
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
}
