//! Runs a parser in a thread, and passes its records to the sender.

use std::{
    fmt::Display,
    io::{self, BufRead, Read},
};

use anyhow::{Error, Result};
use tokio::sync::mpsc;

use super::{acknowledgements::Place, input::Input};
use crate::json::ParsedRecord;

const READ_BYTES: usize = 64 << 10;
/// The size at which records are passed on, even if more input is at hand.
const BLOCK_BYTES: usize = 1 << 20;

/// Records with their places. Only the last one of an input can be an error.
pub(super) type Block = Vec<(Place, Result<ParsedRecord>)>;

/// The input as UTF-8, and the records that were found in it. They are passed on before each read,
/// so no record waits for later input.
pub(super) struct Parsing {
    input: Input,
    text: Vec<u8>,
    consumed: usize,
    has_ended: bool,
    /// The line of the next byte.
    line: u64,
    is_after_carriage_return: bool,
    /// The place of the record that the parser is reading.
    pub(super) place: Place,
    block: Block,
    block_bytes: usize,
    sender: mpsc::Sender<Block>,
}

pub(super) fn spawn(
    input: Input,
    parse: impl FnOnce(&mut Parsing) -> Result<()> + Send + 'static,
) -> mpsc::Receiver<Block> {
    let (sender, blocks) = mpsc::channel(2);
    std::thread::spawn(move || {
        let mut parsing = Parsing {
            input,
            text: Vec::new(),
            consumed: 0,
            has_ended: false,
            line: 1,
            is_after_carriage_return: false,
            place: Place::line(1),
            block: Vec::new(),
            block_bytes: 0,
            sender,
        };
        // The end of the thread alone would look like the end of the input.
        let run = std::panic::AssertUnwindSafe(|| parse(&mut parsing));
        let panicked = |_| Err(Error::msg("the parser has failed"));
        if let Err(error) = std::panic::catch_unwind(run).unwrap_or_else(panicked) {
            parsing.block.push((parsing.place, Err(error)));
        }
        let _ = parsing.flush();
    });
    blocks
}

/// Names the line of an invalid record if it is the first. The command names only later lines,
/// because an error before those can concern the whole input or the cluster.
pub(super) fn name_first_line(line: u64, error: Error) -> Error {
    // An error in reading ahead has its own line.
    match line == 1 && !error.is::<io::Error>() {
        true => error.context("line 1"),
        false => error,
    }
}

impl Parsing {
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Prints how the parser has understood the input, unless a check has done that.
    pub(super) fn announce(&self, guess: impl Display) {
        if !self.input.is_checked {
            eprintln!("{guess}");
        }
    }

    pub(super) fn push(&mut self, record: ParsedRecord) -> io::Result<()> {
        self.block_bytes += record.value.as_ref().map_or(0, Vec::len);
        self.block.push((self.place, Ok(record)));
        match self.block_bytes < BLOCK_BYTES {
            true => Ok(()),
            false => self.flush(),
        }
    }

    /// Returns the unread text. It has at least `wanted` bytes, unless the input ends before.
    pub(super) fn peek(&mut self, wanted: usize) -> io::Result<&[u8]> {
        while self.text.len() - self.consumed < wanted && !self.has_ended {
            self.flush()?;
            self.text.drain(..std::mem::take(&mut self.consumed));
            self.read_more()
                .map_err(|error| io::Error::other(format!("{error:#}")))?;
        }
        Ok(&self.text[self.consumed..])
    }

    fn read_more(&mut self) -> Result<()> {
        let mut buffer = [0; READ_BYTES];
        let count = self.input.read(&mut buffer)?;
        self.has_ended = count == 0;
        self.text.extend_from_slice(&buffer[..count]);
        Ok(())
    }

    /// Fails if the command has stopped.
    fn flush(&mut self) -> io::Result<()> {
        self.block_bytes = 0;
        if self.block.is_empty() {
            return Ok(());
        }
        let sent = self.sender.blocking_send(std::mem::take(&mut self.block));
        sent.map_err(|_| io::Error::other("the command has stopped"))
    }
}

impl BufRead for Parsing {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        self.peek(1)
    }

    fn consume(&mut self, count: usize) {
        for &byte in &self.text[self.consumed..][..count] {
            let ends_line = byte == b'\r' || (byte == b'\n' && !self.is_after_carriage_return);
            self.line += u64::from(ends_line);
            self.is_after_carriage_return = byte == b'\r';
        }
        self.consumed += count;
    }
}

impl Read for Parsing {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

/// Parses an input in reads of several sizes. Returns `LINE KEY VALUE` for each record, and
/// `LINE ERROR` for an error.
#[cfg(test)]
pub(super) fn parse_all(
    saved: impl AsRef<[u8]>,
    parse: impl FnOnce(&mut Parsing) -> Result<()> + Clone + Send + 'static,
) -> Vec<String> {
    let results = [1, 3, READ_BYTES].map(|step| {
        let input = super::input::trickle(saved.as_ref(), step, false);
        let mut blocks = spawn(input, parse.clone());
        let text = |it: Option<Vec<u8>>| it.map_or("-".into(), |it| String::from_utf8(it).unwrap());
        let entries = std::iter::from_fn(|| blocks.blocking_recv()).flatten();
        let lines = entries.map(|(place, record)| match record {
            Ok(it) => format!("{} {} {}", place.line, text(it.key), text(it.value)),
            Err(error) => format!("{} {error:#}", place.line),
        });
        lines.collect::<Vec<_>>()
    });
    assert!(results.iter().all(|it| *it == results[0]), "{results:#?}");
    results[0].clone()
}
