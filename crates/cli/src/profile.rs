//! `quipu profile`.

use std::{env, io::Write};

use anyhow::Result;
use clap::{Args, Command, Subcommand};
use quipu_options::{
    LoginArgs,
    profile::{Profile, Profiles},
};

use crate::{
    connect::{BROKER_VARIABLE, PROFILE_VARIABLE},
    existing::{self, IfNotExists},
    table,
    terminal::stdout,
};

#[derive(Debug, Args)]
pub(crate) struct ProfileArgs {
    #[command(subcommand)]
    command: ProfileCommand,
}

#[derive(Debug, Subcommand)]
enum ProfileCommand {
    /// Store the address of a cluster and the paths of its credentials under a name
    Create(Box<CreateArgs>),
    /// List the profiles. A star marks the one that commands use
    #[command(after_help = "Examples:\n  quipu profile list")]
    List,
    /// Select the profile for commands without --profile and --broker
    #[command(after_help = "\
Examples:
  quipu profile use production
  quipu profile use --none")]
    Use {
        /// The name of the profile
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Use no profile
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Delete a profile. The files that it names stay
    #[command(after_help = "Examples:\n  quipu profile delete staging")]
    Delete {
        /// The name of the profile
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(
    flags_only(),
    after_help = "\
Examples:
  quipu profile create local --broker localhost:9093
  quipu profile create production --broker a:9093,b:9093 --certs-dir certs/users/ada
  quipu profile create staging --broker c:9093 --tls-ca ca.crt --user ada --password-file ada.txt"
)]
struct CreateArgs {
    /// The name of the profile: letters, digits, '.', '_' and '-'
    name: String,
    /// The gRPC address of one or more brokers, separated by commas
    #[arg(long, value_name = "HOST:PORT")]
    broker: String,
    #[command(flatten)]
    existing: IfNotExists,
    #[command(flatten)]
    login: LoginArgs,
}

trait FlagsOnly {
    /// Keeps the credentials in the variables of the shell out of a profile for another cluster.
    fn flags_only(self) -> Self;
}

impl FlagsOnly for Command {
    fn flags_only(self) -> Self {
        LoginArgs::without_variables(self, &|_| true)
    }
}

pub(crate) fn run(args: ProfileArgs) -> Result<()> {
    let profiles = Profiles::of_user();
    match args.command {
        ProfileCommand::Create(args) => create(&profiles, *args),
        ProfileCommand::List => list(&profiles),
        ProfileCommand::Use { name, .. } => select(&profiles, name.as_deref()),
        ProfileCommand::Delete { name } => {
            profiles.delete(&name)?;
            Ok(writeln!(stdout(), "deleted profile {name}")?)
        }
    }
}

fn create(profiles: &Profiles, args: CreateArgs) -> Result<()> {
    let (name, broker, login) = (args.name, args.broker, args.login);
    let path = profiles.path(&name)?;
    if args.existing.keeps && path.exists() {
        return existing::report(&format_args!("profile {name}"));
    }
    profiles.create(&name, Profile { broker, login })?;
    let path = path.display();
    Ok(writeln!(stdout(), "created profile {name} in {path}")?)
}

fn list(profiles: &Profiles) -> Result<()> {
    let current = env::var(PROFILE_VARIABLE).ok();
    let current = current.map_or_else(|| profiles.current(), |name| Ok(Some(name)))?;
    let row = |name: String| {
        let mark = if current.as_ref() == Some(&name) {
            "*"
        } else {
            ""
        };
        let (broker, user) = match profiles.read(&name) {
            Ok(it) => (it.broker.clone(), it.user().unwrap_or("-").to_owned()),
            Err(error) => {
                eprintln!("warning: {}", table::escape(&format!("{error:#}")));
                ("(invalid)".to_owned(), "-".to_owned())
            }
        };
        [name, mark.to_owned(), broker, user]
    };
    let rows: Vec<_> = profiles.names()?.into_iter().map(row).collect();
    table::write(&mut stdout(), ["NAME", "USED", "BROKER", "USER"], &rows)?;
    if current.is_some() {
        warn_of(BROKER_VARIABLE);
    }
    Ok(())
}

fn select(profiles: &Profiles, name: Option<&str>) -> Result<()> {
    let selected = match name {
        Some(name) => format!("profile {name}: {}", profiles.read(name)?.broker),
        None => "no profile".to_owned(),
    };
    profiles.set_current(name)?;
    warn_of(BROKER_VARIABLE);
    warn_of(PROFILE_VARIABLE);
    Ok(writeln!(stdout(), "commands use {selected}")?)
}

fn warn_of(variable: &str) {
    if env::var_os(variable).is_some() {
        eprintln!("warning: {variable} is set in this shell, and takes precedence: unset it");
    }
}
