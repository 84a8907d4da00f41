//! The patterns of `SCAN` and `KEYS`.

use regex::bytes::Regex;

use crate::error::Error;

const MAX_PATTERN_BYTES: usize = 1024;

fn literal(byte: u8) -> String {
    format!("\\x{byte:02x}")
}

/// Translates a pattern into a regular expression, whose matching takes linear time.
pub(super) fn compile(pattern: &[u8]) -> Result<Regex, Error> {
    let invalid = || {
        Error::new(format!(
            "the pattern is invalid: use *, ?, [a-z] and at most {MAX_PATTERN_BYTES} bytes"
        ))
    };
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(invalid());
    }
    let (mut regex, mut rest, mut is_in_class) = (String::from("(?s-u)^"), pattern, false);
    while !rest.is_empty() {
        let (part, length) = match (rest, is_in_class) {
            ([b'\\', byte, ..], _) => (literal(*byte), 2),
            ([b'*', ..], false) => (".*".into(), 1),
            ([b'?', ..], false) => (".".into(), 1),
            ([b'[', b'^', ..], false) => ("[^".into(), 2),
            ([b'[', ..], false) => ("[".into(), 1),
            ([b']', ..], true) => ("]".into(), 1),
            ([from, b'-', to, ..], true) if *to != b']' => (
                format!("{}-{}", literal(*from.min(to)), literal(*from.max(to))),
                3,
            ),
            _ => (literal(rest[0]), 1),
        };
        is_in_class = part.starts_with('[') || is_in_class && part != "]";
        regex += &part;
        rest = &rest[length..];
    }
    Regex::new(&(regex + "$")).map_err(|_| invalid())
}

#[cfg(test)]
mod tests {
    use super::compile;

    #[test]
    fn patterns_match_as_in_redis() {
        let cases: [(&str, &[u8], &[u8]); 6] = [
            ("a*", b"a\n\xff", b"ba"),
            ("a?c", b"a.c", b"ac"),
            ("a.c", b"a.c", b"abc"),
            ("[^b-a]", b"c", b"a"),
            ("[*-]x", b"-x", b"ax"),
            ("\\*", b"*", b"a"),
        ];
        for (pattern, matching, other) in cases {
            let regex = compile(pattern.as_bytes()).unwrap();
            assert!(
                regex.is_match(matching) && !regex.is_match(other),
                "{pattern}"
            );
        }
        assert!(compile(b"[a").is_err());
    }
}
