//! Decodes requests. A request is an array of strings, or a line of words.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};

use super::inline::split_words;

/// The longest line with a length: the mark, the digits of an `i64`, and the line end.
const MAX_LENGTH_LINE: usize = 23;
/// The longest string that Redis accepts.
const MAX_SKIPPED_BYTES: i64 = 512 << 20;
const MAX_INLINE_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub words: usize,
    pub bytes: usize,
    /// Whether a larger request is read and discarded, unless Redis would refuse it too. Its client
    /// reads no error before it has sent all of it.
    skips: bool,
}

impl Limits {
    pub const fn client(bytes: usize) -> Self {
        Self {
            words: 256 << 10,
            bytes,
            skips: true,
        }
    }

    /// These have room for a token.
    pub const STRANGER: Self = Self {
        words: 10,
        bytes: 16 << 10,
        skips: false,
    };
}

/// The reason why the bytes of a connection cannot be read any further.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProtocolError(pub String);

fn error<T>(text: impl Into<String>) -> Result<T, ProtocolError> {
    Err(ProtocolError(text.into()))
}

/// The name of a command and its arguments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    bytes: Bytes,
    /// There is at least one, unless the request was skipped.
    words: Vec<Range<u32>>,
}

impl Request {
    /// Returns whether the request has exceeded a limit.
    pub fn is_skipped(&self) -> bool {
        self.words.is_empty()
    }

    pub fn count(&self) -> usize {
        self.words.len()
    }

    /// Returns a word, which is empty after the last one.
    pub fn word(&self, index: usize) -> &[u8] {
        self.words
            .get(index)
            .map_or(&[], |it| &self.bytes[it.start as usize..it.end as usize])
    }

    pub fn words(&self, from: usize) -> impl ExactSizeIterator<Item = &[u8]> + Clone {
        (from..self.count()).map(|index| self.word(index))
    }

    /// Returns a word without a copy. It keeps the read buffer in memory.
    pub fn share(&self, word: &[u8]) -> Bytes {
        self.bytes.slice_ref(word)
    }

    pub fn memory(&self) -> usize {
        self.bytes.len() + self.words.capacity() * size_of::<Range<u32>>() + size_of::<Self>()
    }
}

/// Keeps its place in an incomplete request, so that no byte is examined twice.
#[derive(Debug, Default)]
pub struct Decoder {
    /// The number of words of the current request, or 0 before its first line.
    count: usize,
    words: Vec<Range<u32>>,
    position: usize,
    needed: usize,
    /// The rest of a request that is discarded: the bytes of its current word, and further words.
    skipped: Option<(usize, usize)>,
}

/// Returns the number in a line that starts with a mark, and the length of the line.
fn length_line(bytes: &[u8], mark: u8, name: &str) -> Result<Option<(i64, usize)>, ProtocolError> {
    let invalid = || error(format!("invalid {name} length"));
    match bytes.first() {
        None => return Ok(None),
        Some(first) if *first != mark => {
            return error(format!(
                "expected '{}', got '{}'",
                char::from(mark),
                first.escape_ascii()
            ));
        }
        Some(_) => {}
    }
    let Some(end) = bytes
        .iter()
        .take(MAX_LENGTH_LINE)
        .position(|it| *it == b'\n')
    else {
        return if bytes.len() < MAX_LENGTH_LINE {
            Ok(None)
        } else {
            invalid()
        };
    };
    let digits = bytes[1..end].strip_suffix(b"\r");
    match digits.and_then(|it| str::from_utf8(it).ok()?.parse().ok()) {
        Some(number) => Ok(Some((number, end + 1))),
        None => invalid(),
    }
}

impl Decoder {
    /// Returns the bytes that the incomplete request has at least.
    pub fn needed(&self) -> usize {
        self.needed
    }

    /// Removes the next request from `input`, if it is complete.
    ///
    /// # Errors
    /// Returns an error if the request is malformed or exceeds a limit.
    pub fn decode(
        &mut self,
        input: &mut BytesMut,
        limits: Limits,
    ) -> Result<Option<Request>, ProtocolError> {
        if self.skipped.is_some() {
            return self.skip(input);
        }
        while self.count == 0 {
            if input.first().is_some_and(|it| *it != b'*') {
                match inline(input)? {
                    Some(request) if request.words.is_empty() => continue,
                    request => return Ok(request),
                }
            }
            match length_line(input, b'*', "multibulk")? {
                None => return Ok(None),
                Some((..=0, line)) => input.advance(line),
                Some((count, line)) if count as u64 > limits.words as u64 => {
                    if limits.skips && count <= i32::MAX.into() {
                        self.skipped = Some((line, count as usize));
                        return self.skip(input);
                    }
                    return error(format!(
                        "invalid multibulk length: a command may have {} arguments",
                        limits.words
                    ));
                }
                Some((count, line)) => {
                    (self.count, self.position) = (count as usize, line);
                    self.words.reserve_exact(self.count.min(64));
                }
            }
        }
        while self.words.len() < self.count {
            let Some((length, line)) = length_line(&input[self.position..], b'$', "bulk")? else {
                return Ok(None);
            };
            let start = self.position + line;
            let end = usize::try_from(length)
                .ok()
                .and_then(|it| it.checked_add(start));
            let Some(end) = end.filter(|it| *it <= limits.bytes) else {
                if limits.skips && (0..=MAX_SKIPPED_BYTES).contains(&length) {
                    let Self {
                        count,
                        words,
                        position,
                        ..
                    } = std::mem::take(self);
                    self.skipped = Some((position, count - words.len()));
                    return self.skip(input);
                }
                return error(format!(
                    "invalid bulk length: a command may have {} bytes",
                    limits.bytes
                ));
            };
            self.needed = end + 2;
            match input.get(end..self.needed) {
                None => return Ok(None),
                Some(b"\r\n") => self.words.push(start as u32..end as u32),
                Some(_) => return error("a string is longer than its length"),
            }
            self.position = self.needed;
        }
        let Self {
            words, position, ..
        } = std::mem::take(self);
        Ok(Some(Request {
            bytes: input.split_to(position).freeze(),
            words,
        }))
    }

    fn skip(&mut self, input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
        while let Some((bytes, words)) = &mut self.skipped {
            let arrived = input.len().min(*bytes);
            input.advance(arrived);
            *bytes -= arrived;
            match (*bytes, *words) {
                (0, 0) => self.skipped = None,
                (1.., _) => return Ok(None),
                _ => match length_line(input, b'$', "bulk")? {
                    None => return Ok(None),
                    Some((length @ 0..=MAX_SKIPPED_BYTES, line)) => {
                        (*bytes, *words) = (line + length as usize + 2, *words - 1);
                    }
                    Some(_) => return error("invalid bulk length"),
                },
            }
        }
        Ok(Some(Request::default()))
    }
}

fn inline(input: &mut BytesMut) -> Result<Option<Request>, ProtocolError> {
    if input.starts_with(b"\x16\x03") {
        return error("this port does not use TLS: connect with redis:// instead of rediss://");
    }
    let Some(end) = input
        .iter()
        .take(MAX_INLINE_BYTES)
        .position(|it| *it == b'\n')
    else {
        return if input.len() < MAX_INLINE_BYTES {
            Ok(None)
        } else {
            error("too big inline request")
        };
    };
    let Some((bytes, words)) = split_words(&input.split_to(end + 1)) else {
        return error("unbalanced quotes in request");
    };
    let request = Request {
        bytes: bytes.into(),
        words,
    };
    // A web page can send a form to a node on localhost, with commands as its body.
    let is_http = |word: &[u8]| request.word(0).eq_ignore_ascii_case(word);
    if is_http(b"POST") || is_http(b"Host:") {
        return error("this port serves Redis clients, not HTTP");
    }
    Ok(Some(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8], step: usize) -> Result<Vec<Vec<Vec<u8>>>, ProtocolError> {
        let (mut decoder, mut input, mut all) = (Decoder::default(), BytesMut::new(), Vec::new());
        for part in bytes.chunks(step) {
            input.extend_from_slice(part);
            while let Some(request) = decoder.decode(&mut input, Limits::STRANGER)? {
                all.push(request.words(0).map(<[u8]>::to_vec).collect());
            }
        }
        Ok(all)
    }

    #[test]
    fn requests_do_not_depend_on_the_sizes_of_reads() {
        let bytes = b"*0\r\n*2\r\n$1\r\na\r\n$2\r\n\r\n\r\n\r\n*-1\r\n b \"c \\x41\\n\" 'd\\'' \"\"\n*1\r\n$0\r\n\r\n";
        let expected: [&[&[u8]]; 3] = [&[b"a", b"\r\n"], &[b"b", b"c A\n", b"d'", b""], &[b""]];
        for step in 1..=bytes.len() {
            assert_eq!(decode(bytes, step).unwrap(), expected, "step {step}");
        }
    }

    #[test]
    fn oversized_request_of_a_client_is_skipped() {
        let large = format!("*3\r\n$1\r\na\r\n$40\r\n{}\r\n$1\r\nb\r\n", "*".repeat(40));
        let bytes = format!("{large}*4\r\n{}*1\r\n$1\r\nc\r\n", "$0\r\n\r\n".repeat(4));
        let limits = Limits {
            words: 3,
            ..Limits::client(30)
        };
        for step in 1..=bytes.len() {
            let (mut decoder, mut input, mut all) = (Decoder::default(), BytesMut::new(), vec![]);
            for part in bytes.as_bytes().chunks(step) {
                input.extend_from_slice(part);
                while let Some(request) = decoder.decode(&mut input, limits).unwrap() {
                    all.push(request.count());
                }
                assert!(decoder.needed() <= 32 && input.len() <= 32);
            }
            assert_eq!(all, [0, 0, 1], "step {step}");
        }
    }

    #[test]
    fn malformed_request_is_refused_before_its_data_arrives() {
        for (bytes, text) in [
            ("*11\r\n", "10 arguments"),
            ("*x\r\n", "invalid multibulk length"),
            ("*1\n", "invalid multibulk length"),
            ("*99999999999999999999999", "invalid multibulk length"),
            ("*1\r\n*1\r\n", "expected '$', got '*'"),
            ("*1\r\n$-1\r\n", "invalid bulk length"),
            ("*1\r\n$9223372036854775807\r\n", "16384 bytes"),
            ("*1\r\n$1\r\nab\r\n", "longer than its length"),
            ("a \"b\n", "unbalanced quotes"),
            ("a \"b\"c\n", "unbalanced quotes"),
            ("POST / HTTP/1.1\r\n", "not HTTP"),
            (&"a".repeat(MAX_INLINE_BYTES), "too big inline request"),
        ] {
            let ProtocolError(found) = decode(bytes.as_bytes(), 7).unwrap_err();
            assert!(found.contains(text), "{bytes:?}: {found}");
        }
    }
}
