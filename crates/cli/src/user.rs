//! `quipu user`.

use std::{
    io::Write,
    path::{PathBuf, absolute},
};

use anyhow::{Result, ensure};
use clap::{ArgGroup, Args, Subcommand};
use quipu_auth::ExposeSecret;
use quipu_client::{ErrorReason, UserChange, UserDescription};
use quipu_model::shell_word;
use serde_json::{Value, json};

use crate::{
    confirm::ConfirmArgs,
    connect::ConnectArgs,
    existing::{self, IfNotExists},
    files, password, table,
    terminal::stdout,
};

#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create a user, and print its password once. Grant it rights with `quipu acl allow`
    #[command(after_help = "\
Examples:
  quipu user create billing
  quipu user create ada --role analysts --new-password-file ada.txt")]
    Create {
        /// A role of the user. The option can be repeated
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        new: NewPassword,
        #[command(flatten)]
        existing: IfNotExists,
    },
    /// Replace the password of a user. Sessions with the old password end
    #[command(after_help = "\
Examples:
  quipu user password billing")]
    Password(NewPassword),
    /// Create or replace the access key of a user for SQS, and print it once
    #[command(after_help = "\
Examples:
  quipu user access-key billing
  quipu user access-key billing --remove")]
    AccessKey {
        /// Remove the key instead
        #[arg(long, conflicts_with = "if_not_exists")]
        remove: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        existing: IfNotExists,
        #[command(flatten)]
        target: Target,
    },
    /// Change the roles of a user. This also works for users with certificates or tokens
    #[command(group = ArgGroup::new("change").required(true).multiple(true), after_help = "\
Examples:
  quipu user roles ada --add analysts --remove interns")]
    Roles {
        /// A role to add. The option can be repeated
        #[arg(long, value_name = "ROLE", group = "change")]
        add: Vec<String>,
        /// A role to remove. The option can be repeated
        #[arg(long, value_name = "ROLE", group = "change")]
        remove: Vec<String>,
        #[command(flatten)]
        target: Target,
    },
    /// List the users that have a password, an access key or a role
    #[command(after_help = "\
Examples:
  quipu user list")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Delete the password, access key and roles of a user, and the ACLs that allow it something.
    /// Its certificates and tokens stay valid
    #[command(after_help = "\
Examples:
  quipu user delete billing")]
    Delete {
        #[command(flatten)]
        confirm: ConfirmArgs,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
struct Target {
    /// The name of the user
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl Target {
    async fn alter(&self, change: UserChange) -> Result<()> {
        let access = self.connect.connect().await?.access();
        Ok(access.alter_user(&self.name, change).await?)
    }
}

#[derive(Debug, Args)]
struct NewPassword {
    /// A file with the new password [default: generate a password]
    #[arg(long, value_name = "FILE")]
    new_password_file: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_name(text: &str) -> Result<String> {
    ensure!(
        !text.starts_with("Role:"),
        "a role is not a user: assign it with `quipu user roles`"
    );
    Ok(text.strip_prefix("User:").unwrap_or(text).to_owned())
}

fn role_names(roles: &[String]) -> Vec<String> {
    roles
        .iter()
        .map(|role| role.strip_prefix("Role:").unwrap_or(role).to_owned())
        .collect()
}

pub(crate) async fn run(args: UserArgs) -> Result<()> {
    match args.command {
        UserCommand::Create {
            roles,
            new,
            existing,
        } => {
            let change = UserChange {
                create: true,
                add_roles: role_names(&roles),
                ..UserChange::default()
            };
            match set_password(&new, change).await {
                Err(error) if existing.keeps && is_existing_user(&error) => {
                    let name = &new.target.name;
                    let object = json!({ "user": name, "password": null });
                    existing::report_as(&format_args!("user {name}"), new.json.then_some(object))
                }
                created => created,
            }
        }
        UserCommand::Password(new) => set_password(&new, UserChange::default()).await,
        UserCommand::AccessKey {
            remove,
            json,
            existing,
            target,
        } => set_access_key(&target, remove, existing, json).await,
        UserCommand::Roles {
            add,
            remove,
            target,
        } => {
            let change = UserChange {
                add_roles: role_names(&add),
                remove_roles: role_names(&remove),
                ..UserChange::default()
            };
            target.alter(change).await?;
            Ok(writeln!(
                stdout(),
                "changed the roles of user {}",
                target.name
            )?)
        }
        UserCommand::List { json, connect } => {
            print_users(&connect.connect().await?.access().list_users().await?, json)
        }
        UserCommand::Delete { confirm, target } => {
            let Target { name, connect } = target;
            let access = connect.connect().await?.access();
            confirm.ask(&format!("Delete user {name} and its rights?"))?;
            access.delete_user(&name).await?;
            Ok(writeln!(stdout(), "deleted user {name}")?)
        }
    }
}

fn is_existing_user(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<quipu_client::Error>();
    cause.is_some_and(|it| it.is(ErrorReason::UserAlreadyExists))
}

async fn set_password(new: &NewPassword, mut change: UserChange) -> Result<()> {
    let Target { name, connect } = &new.target;
    let password = match &new.new_password_file {
        Some(file) => files::read_password(file)?,
        None => password::generate(),
    };
    change.password = Some(password.clone());
    let done = if change.create {
        "created"
    } else {
        "changed the password of"
    };
    let access = connect.connect().await?.access();
    // After a typing error, the old password of the intended user would silently stay valid.
    ensure!(
        change.create
            || access
                .list_users()
                .await?
                .iter()
                .any(|user| user.name == *name),
        "user {name} has no password: create it with `quipu user create`"
    );
    access.alter_user(name, change).await?;
    let generated = new
        .new_password_file
        .is_none()
        .then(|| password.expose_secret());
    let text = match generated {
        _ if new.json => json!({ "user": name, "password": generated }).to_string(),
        None => format!("{done} user {name}"),
        Some(password) => format!(
            "{done} user {name}\npassword: {password}\nStore the password now. It cannot be shown again.\n\n{}",
            client_settings(&new.target, password)?
        ),
    };
    Ok(writeln!(stdout(), "{text}")?)
}

fn client_settings(Target { name, connect }: &Target, password: &str) -> Result<String> {
    let ca = connect
        .login
        .tls()
        .and_then(|tls| tls.ca)
        .map(absolute)
        .transpose()?;
    let ca_variable = ca
        .as_ref()
        .map(|ca| format!(" QUIPU_TLS_CA={}", shell_word(&ca.to_string_lossy())));
    let advice = match ca {
        Some(_) => {
            "# Give the user a copy of the CA certificate, and adjust its path below.\n\
             # Do not share the other files in its directory: they can contain your key.\n\n"
        }
        None => "",
    };
    Ok(format!(
        "{advice}{}\n# quipu asks for the password, or reads it from QUIPU_PASSWORD_FILE\nexport QUIPU_BROKER={} QUIPU_USER={}{}",
        password::kafka_settings(name, password, ca.as_deref()),
        shell_word(&connect.broker),
        shell_word(name),
        ca_variable.unwrap_or_default(),
    ))
}

async fn set_access_key(
    target: &Target,
    remove: bool,
    existing: IfNotExists,
    json: bool,
) -> Result<()> {
    let name = &target.name;
    if existing.keeps {
        let users = target
            .connect
            .connect()
            .await?
            .access()
            .list_users()
            .await?;
        if users.iter().any(|it| it.name == *name && it.has_access_key) {
            let object = json!({ "access_key_id": name, "secret_access_key": null });
            let subject = format_args!("the access key of user {name}");
            return existing::report_as(&subject, json.then_some(object));
        }
    }
    let key = (!remove).then(password::generate);
    let change = UserChange {
        access_key: Some(key.clone().unwrap_or_default()),
        ..UserChange::default()
    };
    target.alter(change).await?;
    let text = match key.as_ref().map(ExposeSecret::expose_secret) {
        key if json => json!({ "access_key_id": name, "secret_access_key": key }).to_string(),
        None => format!("removed the access key of user {name}"),
        Some(key) => format!(
            "# Store the key now. It cannot be shown again.\nexport AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY={key}",
            shell_word(name)
        ),
    };
    Ok(writeln!(stdout(), "{text}")?)
}

fn print_users(users: &[UserDescription], json: bool) -> Result<()> {
    if json {
        let users = users.iter().map(|user| {
            json!({
                "name": user.name,
                "mechanisms": user.mechanisms,
                "has_access_key": user.has_access_key,
                "roles": user.roles,
            })
        });
        return Ok(writeln!(stdout(), "{}", users.collect::<Value>())?);
    }
    let list = |names: &[String]| match names {
        [] => "-".to_owned(),
        names => names.join(","),
    };
    let row = |user: &UserDescription| {
        let key = if user.has_access_key { "yes" } else { "-" };
        [
            user.name.clone(),
            list(&user.mechanisms),
            key.to_owned(),
            list(&user.roles),
        ]
    };
    let rows: Vec<_> = users.iter().map(row).collect();
    Ok(table::write(
        &mut stdout(),
        ["USER", "PASSWORD", "ACCESS KEY", "ROLES"],
        &rows,
    )?)
}
