//! Converts text in a named encoding to UTF-8.

use std::{
    io::{self, BufRead, BufReader, Cursor, Read},
    str::FromStr,
};

use encoding_rs::{Decoder, DecoderResult};

const BUFFER_BYTES: usize = 64 << 10;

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
                        "line {line} is not valid {name}: check --encoding"
                    )));
                }
            }
        }
        self.text.read(buffer)
    }
}
