//! No command, option or setting of a release may disappear. See `tests/compatibility`.

use std::collections::BTreeSet;

use clap::{Arg, Command, CommandFactory};
use quipu_broker::api::{GroupConfig, MIN_INSYNC_REPLICAS, check_setting_name};
use quipu_model::{IgnoredSetting, TopicConfig};
use quipu_tests::compatibility::Snapshot;

use crate::{Cli, settings::FileSettings};

fn command_line() -> Command {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    command
}

/// Returns each spelling of an argument, including hidden ones, with its variable and its choices.
fn spellings(argument: &Arg) -> Vec<String> {
    let aliases = argument.get_all_aliases().unwrap_or_default();
    let long = argument.get_long().into_iter().chain(aliases);
    let long = long.map(|name| format!("--{name}"));
    let position = argument.get_index().map(|index| format!("<{index}>"));

    let mut details = vec![String::new()];
    let aliases = argument.get_all_short_aliases().unwrap_or_default();
    let short = argument.get_short().into_iter().chain(aliases);
    details.extend(short.map(|letter| format!(" -{letter}")));
    let variable = argument.get_env();
    details.extend(variable.map(|name| format!(" ${}", name.display())));
    for choice in argument.get_possible_values() {
        details.extend(choice.get_name_and_aliases().map(|it| format!("={it}")));
    }
    let with_details = |name: String| details.iter().map(move |it| format!("{name}{it}"));
    long.chain(position).flat_map(with_details).collect()
}

fn add_command(lines: &mut BTreeSet<String>, path: &str, command: &Command) {
    lines.insert(path.to_owned());
    let arguments = command.get_arguments();
    // The root command lists the global options once.
    let own = arguments.filter(|it| path == "quipu" || !it.is_global_set());
    let own = own.filter(|it| it.get_id() != "help");
    lines.extend(own.flat_map(spellings).map(|it| format!("{path} {it}")));
    for child in command.get_subcommands() {
        for name in child.get_all_aliases().chain([child.get_name()]) {
            add_command(lines, &format!("{path} {name}"), child);
        }
    }
}

#[test]
fn commands_and_options_only_grow() -> anyhow::Result<()> {
    let mut lines = BTreeSet::new();
    add_command(&mut lines, "quipu", &command_line());
    Snapshot::read("commands.txt")?.check(&lines)
}

fn is_file_key(key: &str) -> bool {
    // No setting takes such a table, so a known key fails because of its type.
    let error = FileSettings::parse(&format!("{key} = {{ a = 1, b = 2 }}")).unwrap_err();
    !format!("{error:#}").contains("unknown field")
}

#[test]
fn settings_only_grow() -> anyhow::Result<()> {
    let snapshot = Snapshot::read("settings.txt")?;
    // An alias is in no list of names, so the test also tries the recorded ones.
    let recorded = |kind: &'static str| {
        let lines = snapshot.lines().iter();
        lines.filter_map(move |line| line.strip_prefix(kind))
    };
    let command = command_line();
    let options = command.find_subcommand("server").unwrap().get_arguments();
    let file = options
        .map(|option| option.get_id().as_str())
        .chain(recorded("file "))
        .filter(|key| is_file_key(key))
        .map(|key| format!("file {key}"));
    let topic = TopicConfig::NAMES
        .into_iter()
        .chain(IgnoredSetting::ALL.iter().map(|setting| setting.name))
        .chain([MIN_INSYNC_REPLICAS])
        .chain(recorded("topic "))
        .filter(|name| check_setting_name(name).is_ok())
        .map(|name| format!("topic {name}"));
    let group = GroupConfig::DEFAULTS.map(|(name, _)| format!("group {name}"));
    snapshot.check(&file.chain(topic).chain(group).collect())
}
