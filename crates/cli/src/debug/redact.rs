//! Removes the places from a bundle in which users can have put secrets or parts of records.

use serde_json::Value;

const HIDDEN: &str = "(hidden)";
/// The prefixes of the settings with a user's own text. A filter can quote the keys and the headers
/// of records, labels belong to applications, and subscriptions have URLs.
const TEXT_SETTINGS: [&str; 3] = ["quipu.share.filter.", "quipu.label.", "quipu.push."];

pub(super) fn queue_setting<'a>(name: &str, value: &'a str) -> &'a str {
    match !value.is_empty() && TEXT_SETTINGS.iter().any(|prefix| name.starts_with(prefix)) {
        true => HIDDEN,
        false => value,
    }
}

/// Cuts an entry of the history before the first setting with a user's own text.
pub(super) fn change(description: &str) -> String {
    let found = TEXT_SETTINGS.iter().filter_map(|it| description.find(it));
    match found.min() {
        Some(start) => format!("{}{HIDDEN}", &description[..start]),
        None => description.to_owned(),
    }
}

/// Reduces each URL in all texts to its scheme and its host.
pub(super) fn urls(value: &mut Value) {
    match value {
        Value::String(text) if text.contains("://") => {
            let words: Vec<_> = text.split(' ').map(url).collect();
            *text = words.join(" ");
        }
        Value::Array(items) => items.iter_mut().for_each(urls),
        Value::Object(fields) => fields.values_mut().for_each(urls),
        _ => {}
    }
}

fn url(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else {
        return word.to_owned();
    };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // An `@` after the host can also end a password that contains a slash.
    let host = authority.rsplit('@').next().filter(|_| !path.contains('@'));
    match host {
        Some(host) if path.is_empty() => format!("{scheme}://{host}"),
        _ => format!("{scheme}://{}/{HIDDEN}", host.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn an_entry_of_the_history_loses_its_filters_in_any_wording() {
        for start in ["gave group \"g\" the settings", "has changed"] {
            let entry = format!(r#"{start} {{"a": "1", "quipu.share.filter.key": "ada"}}"#);
            assert_eq!(
                super::change(&entry),
                format!(r#"{start} {{"a": "1", "(hidden)"#)
            );
        }
        assert_eq!(super::change("created topic t"), "created topic t");
    }

    #[test]
    fn urls_keep_only_their_scheme_and_their_host() {
        for (text, expected) in [
            ("s3://bucket", "s3://bucket"),
            ("at https://ada:secret@host:1 now", "at https://host:1 now"),
            (
                "(http://host/secret) failed",
                "(http://host/(hidden) failed",
            ),
            ("http://host?token=secret", "http://host/(hidden)"),
            ("http://ada:sec/ret@host/", "http:///(hidden)"),
        ] {
            let mut value = json!({"events": [text]});
            super::urls(&mut value);
            assert_eq!(value["events"][0], expected);
        }
    }
}
