//! Reads the value of a setting in each form in which its table prints it.

use quipu_model::units::parse_setting_value;

pub(crate) const NO_LIMIT: &str = "no limit";

/// Takes `604800000 (7 d)`, `7 d`, `1.5 MiB` and `no limit`, beside the forms of the command line.
pub(crate) fn parse(name: &str, typed: &str) -> Result<String, String> {
    if !matches!(name.rsplit('.').next(), Some("ms" | "bytes" | "records")) {
        return Ok(typed.to_owned());
    }
    let text = match typed.trim().split_once(" (") {
        Some((exact, _)) => exact,
        None => typed.trim().trim_matches(['(', ')']),
    };
    match text {
        NO_LIMIT if name.starts_with("retention.") => return Ok("-1".to_owned()),
        NO_LIMIT => return Ok(i64::MAX.to_string()),
        _ => {}
    }
    let text = text.replace(' ', "").replace("min", "m");
    let unit = text.trim_start_matches(|it: char| it.is_ascii_digit() || it == '.');
    match text[..text.len() - unit.len()].parse::<f64>() {
        Ok(number)
            if text.contains('.') && !unit.is_empty() && unit.chars().all(char::is_alphabetic) =>
        {
            let one = parse_setting_value(name, &format!("1{unit}"))?;
            let one = one
                .parse::<f64>()
                .map_err(|_| format!("{typed:?} is no whole number"))?;
            Ok(format!("{:.0}", number * one))
        }
        _ => parse_setting_value(name, &text),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn printed_values_are_accepted() {
        for (name, typed, expected) in [
            ("retention.ms", "604800000 (7 d)", "604800000"),
            ("retention.ms", "7 d", "604800000"),
            ("retention.ms", "1.5 min", "90000"),
            ("retention.ms", "1h30m", "5400000"),
            ("retention.bytes", "no limit", "-1"),
            ("retention.bytes", "-1 (no limit)", "-1"),
            ("max.compaction.lag.ms", "(no limit)", "9223372036854775807"),
            ("max.message.bytes", "1.0 MiB", "1048576"),
            ("quipu.purpose", "7 d (at most)", "7 d (at most)"),
        ] {
            assert_eq!(super::parse(name, typed).unwrap(), expected, "{typed}");
        }
    }
}
