//! Connecting to a cluster.

use std::{env, ffi::OsStr, sync::OnceLock, time::Duration};

use anyhow::Result;
use clap::{ArgMatches, Args, Command, FromArgMatches, error::ErrorKind, parser::ValueSource};
use futures::future::BoxFuture;
use quipu_client::{Client, ClientConfig};
use quipu_model::units::parse_timeout;

use crate::{
    login::{Login, LoginArgs},
    profile::Profiles,
};

/// The section of `--help` for options that most commands have.
pub const GLOBAL_OPTIONS: &str = "Global options";
/// The variable with the addresses of the brokers.
pub const BROKER_VARIABLE: &str = "QUIPU_BROKER";
/// The variable with the name of the profile. `QUIPU_PROFILE` selects a profile of Cargo in
/// `deploy/build-static`.
pub const PROFILE_VARIABLE: &str = "QUIPU_CLIENT_PROFILE";

static CONNECTED: OnceLock<ConnectArgs> = OnceLock::new();

/// The cluster of a command, as its flags, its variables and its profile select it.
#[derive(Clone, Debug)]
pub struct ConnectArgs {
    pub broker: String,
    pub timeout: Option<Duration>,
    pub login: Login,
    /// The name of the profile that applies.
    pub profile: Option<String>,
}

#[derive(Debug, Args)]
struct ConnectOptions {
    /// The gRPC address of one or more brokers, separated by commas
    #[arg(
        long,
        env = BROKER_VARIABLE,
        default_value = "localhost:9093",
        value_name = "HOST:PORT",
        help_heading = GLOBAL_OPTIONS,
        hide_env_values = true
    )]
    broker: String,
    /// Take the address and the credentials from this profile [default: that of quipu profile use]
    #[arg(long, env = PROFILE_VARIABLE, value_name = "NAME", help_heading = GLOBAL_OPTIONS)]
    profile: Option<String>,
    /// Fail if the cluster does not complete the request within this time, including retries: a
    /// number of seconds, or with a unit such as 2m [default: 30, or 120 for produced records]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, help_heading = GLOBAL_OPTIONS)]
    timeout: Option<Duration>,
    #[command(flatten)]
    login: LoginArgs,
}

impl ConnectOptions {
    fn resolve(mut self, matches: &ArgMatches) -> Result<ConnectArgs> {
        let is_typed = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        // `--profile` is a flag, and the variables of the shell can belong to another cluster.
        let ignores_variables = is_typed("profile");
        self.login.drop_variables(&is_typed, ignores_variables);
        let has_address = is_typed("broker")
            || !ignores_variables
                && matches.value_source("broker") == Some(ValueSource::EnvVariable);

        let profiles = Profiles::of_user();
        let is_named = self.profile.is_some();
        let mut name = match self.profile {
            None => profiles.current()?,
            named => named,
        };
        let mut profile = name.as_ref().map(|it| profiles.read(it)).transpose()?;
        match &profile {
            Some(profile) if !has_address => self.broker.clone_from(&profile.broker),
            Some(found) if !found.has_brokers(&self.broker) => {
                let unused = name.take().filter(|_| is_named);
                if let Some(unused) = unused {
                    eprintln!(
                        "warning: profile {unused} is not used, because it lacks the address {:?}",
                        self.broker
                    );
                }
                profile = None;
            }
            _ => {}
        }
        Ok(ConnectArgs {
            broker: self.broker,
            timeout: self.timeout,
            login: Login::new(self.login, profile.map(|it| it.login))?,
            profile: name,
        })
    }
}

impl FromArgMatches for ConnectArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let resolved = ConnectOptions::from_arg_matches(matches)?.resolve(matches);
        resolved.map_err(|error| clap::Error::raw(ErrorKind::InvalidValue, format!("{error:#}")))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ConnectArgs {
    fn augment_args(command: Command) -> Command {
        // A shell switches a credential off with an empty value. An empty address or profile stays
        // an error, because the command would otherwise reach another cluster.
        let is_empty = |name: &OsStr| env::var_os(name).is_some_and(|value| value.is_empty());
        LoginArgs::without_variables(ConnectOptions::augment_args(command), &is_empty)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl ConnectArgs {
    /// Returns the options of the first connection that this process has opened.
    pub fn connected() -> Option<&'static Self> {
        CONNECTED.get()
    }

    /// Names the cluster for people.
    pub fn cluster_name(&self) -> String {
        let broker = self.broker.escape_debug();
        match &self.profile {
            Some(profile) => format!("{broker} (profile {profile})"),
            None => broker.to_string(),
        }
    }

    pub fn connect(&self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move { self.connect_as("").await })
    }

    /// Connects, and returns the topic that has the name, or whose queue or stream has it.
    pub fn connect_to<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(Client, String)>> {
        Box::pin(async move {
            let client = self.connect().await?;
            let topic = client.operations().resolve_topic(name).await?;
            Ok((client, topic))
        })
    }

    /// Connects with a client id, which quotas apply to.
    pub fn connect_as<'a>(&'a self, client_id: &'a str) -> BoxFuture<'a, Result<Client>> {
        Box::pin(async move {
            let defaults = ClientConfig::new(&self.broker);
            let config = ClientConfig {
                client_id: client_id.to_owned(),
                request_timeout: self.timeout.unwrap_or(defaults.request_timeout),
                tls: self.login.tls(),
                credentials: self.login.credentials()?,
                ..defaults
            };
            let client = Client::connect(config).await?;
            CONNECTED.get_or_init(|| self.clone());
            Ok(client)
        })
    }
}
