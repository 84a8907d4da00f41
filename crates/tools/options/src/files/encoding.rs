//! Converts text to UTF-8, from a named encoding or from that of its byte order mark.

use std::{
    io::{self, BufRead, BufReader, Cursor, Read},
    str::FromStr,
};

use encoding_rs::{Decoder, DecoderResult};

const BUFFER_BYTES: usize = 64 << 10;
const MAX_MARK_BYTES: u64 = 3;

/// An encoding of text, with the names that browsers accept.
#[derive(Clone, Copy, Debug)]
pub struct Encoding(&'static encoding_rs::Encoding);

impl FromStr for Encoding {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let find = |name: &str| encoding_rs::Encoding::for_label_no_replacement(name.as_bytes());
        // Python writes latin-1.
        let found = find(name).or_else(|| find(&name.replace('-', "")));
        found.map(Self).ok_or("use an encoding such as windows-1252, iso-8859-2, macintosh, shift_jis, gbk or utf-16le")
    }
}

impl Encoding {
    /// Returns the text as UTF-8. A byte order mark has priority over the encoding. Bytes that are
    /// not valid give an error, after the text before them.
    pub fn decode(self, saved: Box<dyn Read + Send>) -> Box<dyn Read + Send> {
        Box::new(Decoding {
            saved: BufReader::with_capacity(BUFFER_BYTES, saved),
            decoder: self.0.new_decoder(),
            text: Cursor::default(),
            line: 1,
            state: State::Reading,
        })
    }
}

/// Like [`Encoding::decode`] for a text with a byte order mark. Other bytes stay as they are.
pub fn decode_if_marked(saved: Box<dyn Read + Send>) -> Box<dyn Read + Send> {
    Box::new(MaybeMarked {
        unread: Some(saved),
        text: Box::new(io::empty()),
    })
}

/// Looks for the mark at the first read, because a pipe or a terminal can make that wait.
struct MaybeMarked {
    unread: Option<Box<dyn Read + Send>>,
    text: Box<dyn Read + Send>,
}

impl Read for MaybeMarked {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(saved) = self.unread.take() {
            let (mut saved, mut start) = (BufReader::new(saved), Vec::new());
            // A short line that was typed must not wait for further input.
            let mut limited = saved.by_ref().take(MAX_MARK_BYTES);
            if limited.read_until(b'\n', &mut start)? == 0 {
                return Ok(0);
            }
            let marked = encoding_rs::Encoding::for_bom(&start);
            let whole = Box::new(Cursor::new(start).chain(saved));
            self.text = match marked {
                Some((encoding, _)) => Encoding(encoding).decode(whole),
                None => whole,
            };
        }
        self.text.read(buffer)
    }
}

struct Decoding {
    saved: BufReader<Box<dyn Read + Send>>,
    decoder: Decoder,
    text: Cursor<Vec<u8>>,
    /// The line at the end of `text`.
    line: usize,
    state: State,
}

/// The state after the end of the decoded text.
enum State {
    Reading,
    Malformed,
    Ended,
}

impl Decoding {
    fn decode_more(&mut self) -> io::Result<()> {
        let saved = self.saved.fill_buf()?;
        let is_last = saved.is_empty();
        let text = self.text.get_mut();
        text.resize(BUFFER_BYTES, 0);
        let (result, read, written) = self
            .decoder
            .decode_to_utf8_without_replacement(saved, text, is_last);
        text.truncate(written);
        self.line += text.iter().filter(|byte| **byte == b'\n').count();
        self.text.set_position(0);
        self.saved.consume(read);
        self.state = match result {
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::InputEmpty if is_last => State::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Reading,
        };
        Ok(())
    }
}

impl Read for Decoding {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.text.fill_buf()?.is_empty() {
            match self.state {
                State::Reading => self.decode_more()?,
                State::Ended => break,
                State::Malformed => {
                    let (line, name) = (self.line, self.decoder.encoding().name());
                    return Err(io::Error::other(format!(
                        "line {line} is not valid {name}: check the byte order mark and --encoding"
                    )));
                }
            }
        }
        self.text.read(buffer)
    }
}
