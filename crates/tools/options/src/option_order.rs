//! Accepts the options of a connection before the name of a command, as in
//! `quipu --broker host topic list`.
//!
//! They cannot be global options of clap: `quipu server` has options with the same names and other
//! meanings, and `quipu cert` must refuse them.

use std::{
    env,
    ffi::{OsStr, OsString},
};

use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches, Parser, error::ErrorKind};

use crate::connect::ConnectArgs;

/// Parses the command line of the program `P`, with the options of a connection in any position.
#[derive(Debug)]
pub struct AnyOrder<P>(pub P);

impl<P: CommandFactory> AnyOrder<P> {
    /// Returns the arguments of this process, with these options after the name of the command.
    pub fn arguments() -> Vec<OsString> {
        let arguments: Vec<_> = env::args_os().collect();
        let connect = ConnectArgs::augment_args(Command::new("connect"));
        // The definition of all commands takes time to build.
        match arguments.iter().any(|it| find(&connect, it).is_some()) {
            true => reorder(&P::command(), &connect, arguments),
            false => arguments,
        }
    }
}

/// If a word is an option of the command, returns the number of further words that belong to it.
fn find(command: &Command, word: &OsStr) -> Option<usize> {
    let word = word.to_string_lossy();
    let text = word.strip_prefix("--")?;
    let name = text.split('=').next()?;
    let mut options = command.get_arguments();
    let option = options.find(|it| it.get_long() == Some(name))?;
    Some((option.get_action().takes_values() && name == text).into())
}

fn reorder(root: &Command, connect: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let mut words = arguments.into_iter();
    let (mut front, mut moved) = (Vec::from_iter(words.next()), Vec::new());
    let mut command = root;
    while command.has_subcommands()
        && let Some(word) = words.next()
    {
        let (target, values) = match find(connect, &word) {
            Some(values) => (&mut moved, values),
            None => (&mut front, find(root, &word).unwrap_or(0)),
        };
        command = command.find_subcommand(&word).unwrap_or(command);
        target.push(word);
        target.extend(words.by_ref().take(values));
    }
    // Without the name of a command, the parser asks for one.
    if !command.has_subcommands() {
        front.append(&mut moved);
    }
    front.extend(words);
    front
}

/// After a topic, the word behind `--decode` is a misspelled value rather than a second topic.
fn has_topic_before_decode<P: CommandFactory>(arguments: &[OsString]) -> bool {
    let (root, start) = (
        P::command(),
        arguments.iter().take_while(|it| *it != "--decode"),
    );
    let matches = root.clone().ignore_errors(true).try_get_matches_from(start);
    let Some((name, given)) = matches.as_ref().ok().and_then(ArgMatches::subcommand) else {
        return false;
    };
    let mut positionals = root
        .find_subcommand(name)
        .into_iter()
        .flat_map(Command::get_positionals);
    positionals.any(|it| given.contains_id(it.get_id().as_str()))
}

impl<P: Parser> Parser for AnyOrder<P> {
    fn try_parse() -> Result<Self, clap::Error> {
        let arguments = Self::arguments();
        if let Some(refusal) = crate::secrets::refusal(&arguments) {
            return Err(clap::Error::raw(ErrorKind::ValueValidation, refusal));
        }
        match P::try_parse_from(&arguments) {
            // In `quipu consume --decode orders`, the option has no value, and the topic follows.
            Err(error)
                if error.kind() == ErrorKind::InvalidValue
                    && !has_topic_before_decode::<P>(&arguments) =>
            {
                let complete = |word: OsString| {
                    if word == "--decode" {
                        "--decode=registry".into()
                    } else {
                        word
                    }
                };
                let completed: Vec<OsString> = arguments.into_iter().map(complete).collect();
                P::try_parse_from(&completed).map(Self).map_err(|_| error)
            }
            parsed => parsed.map(Self),
        }
    }
}

impl<P: CommandFactory> CommandFactory for AnyOrder<P> {
    fn command() -> Command {
        P::command()
    }

    fn command_for_update() -> Command {
        P::command_for_update()
    }
}

impl<P: FromArgMatches> FromArgMatches for AnyOrder<P> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        P::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}
