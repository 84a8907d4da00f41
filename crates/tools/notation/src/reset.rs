//! The time to which the offsets of a group are reset.

use std::time::{Duration, UNIX_EPOCH};

use quipu_client::TimestampMs;

/// Returns the time to which a group is reset as text.
///
/// # Errors
/// Returns a message if the time is in the future, because the group would skip all unread records.
/// A day allows for the time zone of a plain date.
pub fn time_of_reset(time: TimestampMs) -> Result<String, String> {
    let text = time.to_rfc3339().unwrap_or_else(|| time.get().to_string());
    let latest = UNIX_EPOCH.elapsed().unwrap_or_default() + Duration::from_secs(86_400);
    if time.since(TimestampMs::new(0)) > latest {
        return Err(format!(
            "the time {text} is in the future: write it as @2026-11-24T10:00:00Z, or the end as latest"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::{TimestampMs, time_of_reset};

    #[test]
    fn date_without_separators_is_not_taken_for_the_end() {
        let error = time_of_reset(TimestampMs::new(20_261_222_100_000)).unwrap_err();
        assert!(error.contains("2612-"), "{error}");
        let past = time_of_reset(TimestampMs::new(1_700_000_000_000)).unwrap();
        assert!(past.starts_with("2023-11-14"), "{past}");
    }
}
