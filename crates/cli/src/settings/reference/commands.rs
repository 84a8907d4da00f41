//! Generates `docs/commands.md` from the help of the commands.

use std::fs;

use clap::{Arg, Args, Command, CommandFactory};
use quipu_options::connect::ConnectArgs;

use super::{checkout, option_row, table};
use crate::Cli;

const INTRODUCTION: &str = "\
# Commands

This page is generated from `quipu COMMAND --help`, which also has examples. The
[settings](settings.md) list the options of a node, and those with which each command connects.
";
const COLUMNS: usize = 100;

fn wrap(text: &str) -> String {
    let mut lines = vec![String::new()];
    for word in text.split_whitespace() {
        let line = lines.last_mut().unwrap();
        match line.is_empty() {
            true => line.push_str(word),
            false if line.len() + word.len() < COLUMNS => *line += &format!(" {word}"),
            false => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

fn row(argument: &Arg) -> Vec<String> {
    if !argument.is_positional() {
        let [flag, _, default, meaning] = <[String; 4]>::try_from(option_row(argument)).unwrap();
        return vec![flag, default, meaning];
    }
    let name = argument.get_value_names().unwrap()[0].to_string();
    let help = argument
        .get_help()
        .map(ToString::to_string)
        .unwrap_or_default();
    vec![format!("`{name}`"), String::new(), help]
}

fn describe(path: &str, command: &Command, shared: &Command, page: &mut String) {
    let level = if path.matches(' ').count() == 1 {
        "##"
    } else {
        "###"
    };
    let about = command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default();
    *page += &format!("\n{level} {path}\n\n{}\n", wrap(&format!("{about}.")));
    let is_shared = |it: &Arg| {
        let is_same =
            |other: &Arg| (other.get_id(), other.get_help()) == (it.get_id(), it.get_help());
        shared.get_arguments().any(is_same)
    };
    let own = command
        .get_arguments()
        .filter(|it| !it.is_hide_set() && !is_shared(it));
    let rows: Vec<_> = own.filter(|it| it.get_help().is_some()).map(row).collect();
    if !rows.is_empty() && !["quipu dev", "quipu server"].contains(&path) {
        *page += &format!("\n{}", table(&["Argument", "Default", "Meaning"], rows));
    }
    for inner in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        describe(&format!("{path} {}", inner.get_name()), inner, shared, page);
    }
}

#[test]
fn the_reference_of_the_commands_is_current() {
    let (shared, mut page) = (
        ConnectArgs::augment_args(Command::new("shared")),
        INTRODUCTION.to_owned(),
    );
    for command in Cli::command()
        .get_subcommands()
        .filter(|it| !it.is_hide_set())
    {
        describe(
            &format!("quipu {}", command.get_name()),
            command,
            &shared,
            &mut page,
        );
    }
    let path = checkout("docs/commands.md");
    if std::env::var_os("QUIPU_UPDATE_SETTINGS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(
        page == fs::read_to_string(&path).unwrap(),
        "docs/commands.md differs from the code: run this test with QUIPU_UPDATE_SETTINGS=1"
    );
}
