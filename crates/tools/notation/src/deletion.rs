//! The position before which the records of a topic are deleted.

use std::time::UNIX_EPOCH;

use quipu_client::{DeleteBefore, Offset, StartOffset, TimestampMs};

/// Parses an offset, `latest` or `@TIME`.
///
/// # Errors
/// Returns an error for another text, and for a time in the future.
pub fn parse_before(text: &str) -> Result<DeleteBefore, String> {
    if let Ok(offset) = text.parse() {
        return Ok(DeleteBefore::Offset(Offset::new(offset)));
    }
    let now = || TimestampMs::new(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64);
    match text.parse() {
        Ok(StartOffset::Latest) => Ok(DeleteBefore::Latest),
        // A mistyped year, or @1h for @-1h, would empty the topic.
        Ok(StartOffset::Timestamp(time)) if time > now() => {
            Err("the time is in the future: write an age as @-7d, and the end as latest".into())
        }
        Ok(StartOffset::Timestamp(time)) => Ok(DeleteBefore::Time(time)),
        Err(error) if text.starts_with('@') => Err(error.to_string()),
        _ => Err("use an offset or latest, or a time such as @-7d or @2026-11-24".into()),
    }
}
