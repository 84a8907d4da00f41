//! Encodes the responses of the query protocol.

use serde_json::Value;

const NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

/// Returns whether XML can contain a character. SQS allows only these in messages.
pub(crate) fn is_allowed(character: char) -> bool {
    matches!(character, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

pub(super) fn response(action: &str, content: &Value) -> String {
    let text = format!(r#"<?xml version="1.0"?><{action}Response xmlns="{NAMESPACE}">"#);
    let mut writer = Writer { action, text };
    writer.content(content);
    writer.text.extend(["</", action, "Response>"]);
    writer.text
}

struct Writer<'a> {
    action: &'a str,
    text: String,
}

impl Writer<'_> {
    fn content(&mut self, value: &Value) {
        match value {
            Value::Object(fields) => fields.iter().for_each(|(name, it)| self.field(name, it)),
            Value::String(text) => self.escape(text),
            other => self.escape(&other.to_string()),
        }
    }

    /// Writes a field. Lists and maps become one element for each item.
    fn field(&mut self, name: &str, value: &Value) {
        let singular = name.trim_end_matches('s');
        match (name, value) {
            (_, Value::Null) => {}
            (_, Value::Array(items)) => {
                let name = match name {
                    "Successful" | "Results" => &format!("{}ResultEntry", self.action),
                    "Failed" => "BatchResultErrorEntry",
                    "queueUrls" => "QueueUrl",
                    _ => singular,
                };
                items.iter().for_each(|item| self.field(name, item));
            }
            ("Attributes" | "MessageAttributes" | "Tags", Value::Object(entries)) => {
                let key_name = if name == "Tags" { "Key" } else { "Name" };
                for (key, value) in entries {
                    self.element(singular, |writer| {
                        writer.element(key_name, |writer| writer.escape(key));
                        writer.field("Value", value);
                    });
                }
            }
            _ => self.element(name, |writer| writer.content(value)),
        }
    }

    fn element(&mut self, name: &str, content: impl FnOnce(&mut Self)) {
        self.text.extend(["<", name, ">"]);
        content(self);
        self.text.extend(["</", name, ">"]);
    }

    fn escape(&mut self, text: &str) {
        for character in text.chars() {
            match character {
                '<' => self.text.push_str("&lt;"),
                '>' => self.text.push_str("&gt;"),
                '&' => self.text.push_str("&amp;"),
                // Parsers would turn it into a line feed.
                '\r' => self.text.push_str("&#13;"),
                _ if is_allowed(character) => self.text.push(character),
                _ => self.text.push(char::REPLACEMENT_CHARACTER),
            }
        }
    }
}
