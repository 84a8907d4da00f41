//! The W3C trace context in record headers.

use crate::{batch::RecordHeader, headers};

/// The maximum length of each header that is read. Longer ones could exceed the limits of HTTP.
const MAX_HEADER_BYTES: usize = 1024;

/// A [W3C trace context](https://www.w3.org/TR/trace-context/).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The `traceparent`: version, trace id, parent id and flags in lower-case hex, as in
    /// `00-…-…-01`.
    pub parent: String,
    /// The `tracestate`.
    pub state: Option<String>,
}

impl TraceContext {
    /// Reads `traceparent` and `tracestate`, or else `ce_traceparent` and `ce_tracestate`. A header
    /// counts as missing if it is malformed, is not printable ASCII, or exceeds 1,024 bytes.
    pub fn from_headers(all: &[RecordHeader]) -> Option<Self> {
        let text = |name| {
            headers::text(all, name).filter(|text| {
                (1..=MAX_HEADER_BYTES).contains(&text.len())
                    && text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
            })
        };
        let read = |parent, state| {
            let parent = text(parent).filter(|parent| Self::is_valid_parent(parent))?;
            Some(Self {
                parent: parent.to_owned(),
                state: text(state).map(str::to_owned),
            })
        };
        read(headers::TRACE_PARENT, headers::TRACE_STATE)
            .or_else(|| read("ce_traceparent", "ce_tracestate"))
    }

    /// Returns the names and values of the headers, for a record or an HTTP request.
    pub fn headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let state = self.state.as_deref();
        [(headers::TRACE_PARENT, self.parent.as_str())]
            .into_iter()
            .chain(state.map(|state| (headers::TRACE_STATE, state)))
    }

    /// Replaces `traceparent` and `tracestate` in the headers of a record.
    pub fn write_to(&self, all: &mut Vec<RecordHeader>) {
        all.retain(|header| !headers::is_trace_context(header.key_str()));
        let own = self.headers();
        all.extend(own.map(|(name, value)| headers::new(name, value.to_owned())));
    }

    /// Validates a `traceparent`. Versions above 00 may have more fields after the flags.
    pub fn is_valid_parent(text: &str) -> bool {
        let mut parts = text.split('-');
        let mut next = |length: usize| {
            let part = parts.next().unwrap_or_default();
            let hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
            (part.len() == length && part.bytes().all(hex)).then_some(part)
        };
        let is_not_zero = |part: &str| part.bytes().any(|byte| byte != b'0');
        let version = next(2);
        let ids = [next(32), next(16)];
        let flags = next(2);
        let ids_given = ids.iter().all(|id| id.is_some_and(is_not_zero));
        let ends = parts.next().is_none() || version != Some("00");
        version.is_some_and(|version| version != "ff") && ids_given && flags.is_some() && ends
    }
}

#[cfg(test)]
mod tests {
    use super::{TraceContext, headers};

    const FIRST: &str = "00-11111111111111111111111111111111-2222222222222222-01";
    const SECOND: &str = "00-11111111111111111111111111111111-3333333333333333-01";

    fn read(given: &[(&'static str, &str)]) -> Option<TraceContext> {
        let all = given.iter().map(|it| headers::new(it.0, it.1.to_owned()));
        TraceContext::from_headers(&all.collect::<Vec<_>>())
    }

    #[test]
    fn trace_context_prefers_the_plain_headers_and_never_mixes_the_pairs() {
        let event = [("ce_traceparent", FIRST), ("ce_tracestate", "a=1")];
        let trace = read(&event).unwrap();
        assert_eq!((&*trace.parent, trace.state), (FIRST, Some("a=1".into())));
        let trace = read(&[event[0], event[1], ("traceparent", SECOND)]).unwrap();
        assert_eq!((&*trace.parent, trace.state), (SECOND, None));
    }

    #[test]
    fn trace_context_ignores_malformed_headers() {
        let injection = format!("01{}-\r\nx: y", &FIRST[2..]);
        for parent in ["", "00-1-2-3", &injection] {
            assert_eq!(read(&[("traceparent", parent)]), None, "{parent}");
        }
        for state in ["", "a=1\r\nx: y", &"a".repeat(1025)] {
            let trace = read(&[("traceparent", FIRST), ("tracestate", state)]);
            assert_eq!(trace.unwrap().state, None, "{state}");
        }
    }
}
