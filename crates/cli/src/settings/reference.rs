//! Generates the tables of `docs/settings.md` from the definitions of the settings.
#![allow(
    clippy::disallowed_methods,
    reason = "the test reads the files of this checkout"
)]

mod commands;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use clap::{Arg, Args, Command, CommandFactory};
use quipu_broker::api::GroupConfig;
use quipu_model::{ConfigError, IgnoredSetting, TopicConfig};
use quipu_options::connect::ConnectArgs;

use super::{FileSettings, NodeSettings};
use crate::Cli;

fn checkout(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(file)
}

fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut text = format!(
        "| {} |\n|{}\n",
        header.join(" | "),
        "---|".repeat(header.len())
    );
    for row in rows {
        let cells: Vec<_> = row.iter().map(|cell| cell.replace('|', "\\|")).collect();
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text
}

fn code(text: &str) -> String {
    if text.is_empty() {
        return "empty".to_owned();
    }
    format!("`{text}`")
}

fn flag(option: &Arg) -> String {
    let name = option.get_long().unwrap();
    if !option.get_action().takes_values() {
        return format!("`--{name}`");
    }
    let choices = option.get_possible_values();
    let choices: Vec<_> = choices.iter().map(|choice| choice.get_name()).collect();
    if choices.is_empty() || option.is_hide_possible_values_set() {
        return format!("`--{name} {}`", option.get_value_names().unwrap()[0]);
    }
    format!("`--{name} {}`", choices.join("|"))
}

/// Returns the flag, the variable, the default and the meaning of an option.
fn option_row(option: &Arg) -> Vec<String> {
    let help = option.get_help().unwrap().to_string();
    let parsed_default = option.get_default_values().first();
    let parsed_default = parsed_default.map_or("", |value| value.to_str().unwrap());
    // An option that the configuration file can set has its default in the help text only.
    let (meaning, default) = help
        .split_once(" [default: ")
        .unwrap_or((&help, parsed_default));
    let mut meaning = meaning.to_owned();
    for choice in option.get_possible_values() {
        if let Some(help) = choice.get_help() {
            meaning += &format!(". `{}`: {help}", choice.get_name());
        }
    }
    let variable = option.get_env().map(|name| code(name.to_str().unwrap()));
    vec![
        flag(option),
        variable.unwrap_or_default(),
        default.trim_end_matches(']').to_owned(),
        meaning,
    ]
}

fn file_key(option: &Arg) -> Option<&str> {
    let key = option.get_id().as_str();
    let shared = NodeSettings::augment_args(Command::new("node"));
    let is_key = key == "node_id" || shared.get_arguments().any(|it| it.get_id() == key);
    is_key.then_some(key)
}

fn node_options() -> Vec<Arg> {
    let mut cli = Cli::command();
    cli.build();
    let options = cli.find_subcommand("server").unwrap().get_arguments();
    options
        .filter(|it| it.get_id() != "help")
        .cloned()
        .collect()
}

fn node_table() -> String {
    let rows = node_options().into_iter().map(|option| {
        let mut row = option_row(&option);
        row.insert(2, file_key(&option).map(code).unwrap_or_default());
        row
    });
    table(
        &["Flag", "Variable", "File key", "Default", "Meaning"],
        rows,
    )
}

fn client_table() -> String {
    let mut command = ConnectArgs::augment_args(Command::new("client")).disable_help_flag(true);
    command.build();
    let rows = command.get_arguments().map(option_row);
    table(&["Flag", "Variable", "Default", "Meaning"], rows)
}

/// Returns the comments of the form ``/// `name`: meaning`` in a source file, by name.
fn meanings(file: &str) -> BTreeMap<String, String> {
    let source = fs::read_to_string(checkout(file)).unwrap();
    let lines: Vec<_> = source
        .lines()
        .map(|line| line.trim().strip_prefix("/// "))
        .collect();
    let comments = lines.split(Option::is_none).filter_map(|comment| {
        let comment: Vec<_> = comment.iter().flatten().copied().collect();
        let comment = comment.join(" ");
        let (name, meaning) = comment.strip_prefix('`')?.split_once("`: ")?;
        let (first, rest) = meaning.split_at(1);
        Some((name.to_owned(), first.to_uppercase() + rest))
    });
    comments.collect()
}

fn topic_table() -> String {
    let meanings = meanings("crates/common/model/src/topic_config.rs");
    let defaults = TopicConfig::default().settings();
    let limit = format!("{} MiB", TopicConfig::MAX_MESSAGE_BYTES_LIMIT >> 20);
    let without_limit = |text: &str| text.replace(&i64::MAX.to_string(), "2^63 - 1");
    let rows = TopicConfig::NAMES.map(|name| {
        let Err(ConfigError::BadValue { expected, .. }) = TopicConfig::default().set(name, "?")
        else {
            panic!("{name} does not name its values");
        };
        let values = expected
            .trim_start_matches("use ")
            .trim_start_matches("a whole number from ");
        let meaning = meanings[name]
            .replace("`None` (-1)", "-1")
            .replace("[`Self::MAX_MESSAGE_BYTES_LIMIT`]", &limit);
        vec![
            code(name),
            without_limit(&defaults[name]),
            without_limit(values),
            meaning,
        ]
    });
    table(&["Setting", "Default", "Values", "Meaning"], rows)
}

fn ignored_table() -> String {
    let ignored = IgnoredSetting::ALL.iter();
    let ignored = ignored.filter(|it| !it.has_effect());
    let rows = ignored.map(|setting| {
        let default = setting.default.map_or("not reported".to_owned(), code);
        vec![code(setting.name), default]
    });
    table(&["Setting", "Reported default"], rows)
}

fn group_table() -> String {
    let meanings = meanings("crates/services/metadata/src/group_configs/config.rs");
    let queue_defaults = BTreeMap::from(GroupConfig::QUEUE_DEFAULTS);
    let rows = GroupConfig::DEFAULTS.map(|(name, default)| {
        vec![
            code(name),
            code(queue_defaults.get(name).unwrap_or(&default)),
            code(default),
            meanings[name].clone(),
        ]
    });
    table(&["Setting", "Queue", "Share group", "Meaning"], rows)
}

#[test]
fn the_page_lists_the_settings_of_the_code() {
    let path = checkout("docs/settings.md");
    let mut page = fs::read_to_string(&path).unwrap();
    for (name, table) in [
        ("node", node_table()),
        ("client", client_table()),
        ("topic", topic_table()),
        ("ignored", ignored_table()),
        ("group", group_table()),
    ] {
        let marker = format!("<!-- generated: {name} -->\n");
        let start = page.find(&marker).unwrap() + marker.len();
        let end = start + page[start..].find("<!-- end -->").unwrap();
        page.replace_range(start..end, &format!("\n{table}\n"));
    }
    if std::env::var_os("QUIPU_UPDATE_SETTINGS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        page == fs::read_to_string(&path).unwrap(),
        "docs/settings.md differs from the code: run this test with QUIPU_UPDATE_SETTINGS=1"
    );
}

#[test]
fn the_configuration_file_knows_exactly_the_listed_keys() {
    for option in node_options() {
        // No setting takes a table, so a known key fails because of its type.
        let line = format!("{} = {{ a = 1, b = 2 }}", option.get_id());
        let error = format!("{:#}", FileSettings::parse(&line).unwrap_err());
        let is_known = !error.contains("unknown field");
        assert_eq!(is_known, file_key(&option).is_some(), "{line}: {error}");
    }
}
