//! The changes of settings with which a queue can drop or skip messages.

use std::collections::HashMap;

use super::config::{
    AMQP_QUEUE_LABEL, COPY_RECORD, DEAD_LETTER_TOPIC, DEDUP_WINDOW, DEFAULT_DEAD_LETTER_TEMPLATE,
    GroupConfig, HEADER_FILTER, KEY_FILTER, MAX_FAILURES, MAX_LENGTH, OFFSET_RESET, OVERFLOW,
    RETAIN, SQS_QUEUE_LABEL,
};

const DISCARDS: &str = "the queue discards messages that fail";
const DROPS: &str = "the queue drops its oldest messages at a lower length";
const DEDUPLICATES: &str = "the queue skips more messages with a repeated id";
const FILTERS: &str = "the queue skips the messages that its filter does not match";
const EXPIRES: &str = "the retention of the topic deletes unfinished messages";
const STARTS_LATE: &str = "the queue skips the first messages of a new partition";

impl GroupConfig {
    /// Returns how a queue can lose more messages if a setting changes from `before` to its value
    /// in `after`, which has all given settings of the group.
    pub fn loss(name: &str, before: &str, after: &HashMap<String, String>) -> Option<&'static str> {
        let (value, default) = (after.get(name)?, Self::default_of(name)?);
        // The case matters in patterns and names.
        let is_same = match default {
            "" | DEFAULT_DEAD_LETTER_TEMPLATE => before == value,
            _ => before.trim().eq_ignore_ascii_case(value.trim()),
        };
        let of = |name: &str| after.get(name).map_or("", |it| it.trim());
        let is = |name: &str, value: &str| of(name).eq_ignore_ascii_case(value);
        // A negative limit is no limit.
        let number = |text: &str| text.trim().parse().unwrap_or(u64::MAX);
        let is_lower = number(value) < number(before);
        let has_own_rules = [SQS_QUEUE_LABEL, AMQP_QUEUE_LABEL]
            .iter()
            .any(|it| after.contains_key(*it));
        let keeps_dead_letters =
            !is(DEAD_LETTER_TOPIC, "") && is(COPY_RECORD, "true") && !has_own_rules;
        let (loses, loss) = match name {
            MAX_FAILURES => (is_lower && !keeps_dead_letters, DISCARDS),
            DEAD_LETTER_TOPIC | COPY_RECORD => (!keeps_dead_letters, DISCARDS),
            MAX_LENGTH => (is_lower && is(OVERFLOW, "drop-oldest"), DROPS),
            OVERFLOW => (is(name, "drop-oldest"), DROPS),
            DEDUP_WINDOW => (!is_lower, DEDUPLICATES),
            HEADER_FILTER | KEY_FILTER => (!is(name, ""), FILTERS),
            RETAIN => (is(name, "false"), EXPIRES),
            OFFSET_RESET => (!is(name, "earliest"), STARTS_LATE),
            _ => return None,
        };
        (loses && !is_same).then_some(loss)
    }

    /// Returns the value of a setting in a group without settings.
    pub fn default_of(name: &str) -> Option<&'static str> {
        Some(Self::DEFAULTS.iter().find(|it| it.0 == name)?.1)
    }
}
