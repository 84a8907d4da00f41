//! `quipu schema`.

pub(crate) mod file;
mod import;
mod print;

use std::io::Write;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use quipu_client::{Schema, SchemaRegistry};
use quipu_schema::Level;
use serde_json::json;

use self::file::{SchemaFile, parse_level};
use crate::{
    confirm::{ApproveArgs, name_cluster},
    connect::ConnectArgs,
    table::escape,
    terminal::stdout,
};

#[derive(Debug, Args)]
pub(crate) struct SchemaArgs {
    #[command(subcommand)]
    command: SchemaCommand,
}

#[derive(Debug, Subcommand)]
enum SchemaCommand {
    /// Add a version to a subject, unless the subject has the schema
    #[command(after_help = "\
Examples:
  quipu schema register orders-value order.avsc
  quipu schema register payments-value payment.proto --reference money.proto=money:1")]
    Register {
        /// The values of a topic have the subject TOPIC-value, and its keys TOPIC-key
        subject: String,
        #[command(flatten)]
        schema: SchemaFile,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Fail if a subject would refuse a schema, and print the reasons
    #[command(after_help = "Examples:\n  quipu schema check orders-value order.avsc")]
    Check {
        /// The subject whose versions and compatibility level apply
        subject: String,
        #[command(flatten)]
        schema: SchemaFile,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// List the latest version of each subject, or all versions of one
    #[command(after_help = "Examples:\n  quipu schema list\n  quipu schema list orders-value")]
    List(ListArgs),
    /// Print a schema
    #[command(after_help = "\
Examples:
  quipu schema show orders-value
  quipu schema show orders-value --version 1 > order.avsc
  quipu schema show --id 7 --json")]
    Show(ShowArgs),
    /// Show or change the compatibility level and the mode of a subject or of the registry
    #[command(after_help = "\
Examples:
  quipu schema config
  quipu schema config orders-value --compatibility full-transitive")]
    Config(ConfigArgs),
    /// Delete a subject or one version. Its records stay readable without --permanent
    #[command(after_help = "\
Examples:
  quipu schema delete orders-value --version 2
  quipu schema delete orders-value --permanent --yes")]
    Delete(DeleteArgs),
    /// Copy another registry with its ids, deleted versions and compatibility levels
    #[command(after_help = "Examples:\n  quipu schema import --from http://registry:8081")]
    Import {
        /// A registry with Confluent's REST API. The URL can contain a user, and in the variable
        /// also a password
        #[arg(
            long,
            env = "QUIPU_REGISTRY",
            value_name = "URL",
            hide_env_values = true
        )]
        from: String,
        /// A file with the password of the user in --from
        #[arg(long, value_name = "FILE")]
        from_password_file: Option<std::path::PathBuf>,
        /// Read the other registry and count its versions, but change nothing
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

#[derive(Debug, Args)]
struct ListArgs {
    /// List the versions of this subject
    subject: Option<String>,
    /// List all versions of all subjects, including the deleted ones
    #[arg(long, conflicts_with = "subject")]
    all: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Debug, Args)]
struct ShowArgs {
    /// The subject
    #[arg(required_unless_present = "id")]
    subject: Option<String>,
    /// The version [default: the latest]
    #[arg(long, value_name = "N")]
    version: Option<u32>,
    /// The id that records name
    #[arg(long, value_name = "ID", conflicts_with_all = ["subject", "version"])]
    id: Option<u32>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Debug, Args)]
struct ConfigArgs {
    /// The subject [default: the registry]
    subject: Option<String>,
    /// none, backward, forward or full, or one of the last three with -transitive
    #[arg(long, value_name = "LEVEL", value_parser = parse_level)]
    compatibility: Option<Level>,
    /// Whether versions can be added and deleted
    #[arg(long, value_name = "MODE", ignore_case = true, value_parser = ["readwrite", "readonly"])]
    mode: Option<String>,
    /// Remove both settings, so that those of the registry or the defaults apply
    #[arg(long, conflicts_with_all = ["compatibility", "mode"])]
    reset: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Debug, Args)]
struct DeleteArgs {
    /// The subject
    subject: String,
    /// The version [default: all]
    #[arg(long, value_name = "N")]
    version: Option<u32>,
    /// Also erase the schemas that no other subject has. Their records cannot be decoded afterwards
    #[arg(long)]
    permanent: bool,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: SchemaArgs) -> Result<()> {
    match args.command {
        SchemaCommand::Register {
            subject,
            schema,
            json,
            connect,
        } => {
            let schema = schema.read()?;
            let version = open(&connect).await?.register(&subject, &schema).await?;
            Ok(print::registered(&version, json)?)
        }
        SchemaCommand::Check {
            subject,
            schema,
            connect,
        } => check(&subject, &schema.read()?, &connect).await,
        SchemaCommand::List(args) => list(args).await,
        SchemaCommand::Show(args) => show(args).await,
        SchemaCommand::Config(args) => configure(args).await,
        SchemaCommand::Delete(args) => delete(args).await,
        SchemaCommand::Import {
            from,
            from_password_file,
            dry_run,
            connect,
        } => {
            let url = quipu_options::with_password(&from, from_password_file.as_deref(), "--from")?;
            import::run(&open(&connect).await?, &url, dry_run).await
        }
    }
}

async fn open(connect: &ConnectArgs) -> Result<SchemaRegistry> {
    Ok(connect.connect().await?.schemas())
}

fn missing(subject: &str, version: Option<u32>) -> String {
    let version = version.map_or_else(String::new, |it| format!("version {it} of "));
    format!("the registry has no {version}subject {subject:?}: see `quipu schema list --all`")
}

async fn check(subject: &str, schema: &Schema, connect: &ConnectArgs) -> Result<()> {
    let registry = open(connect).await?;
    let problems = registry.check(subject, schema).await?;
    for problem in &problems {
        // The exit status must report the check, even if the reader is gone.
        let _ = writeln!(stdout(), "{}", escape(problem));
    }
    ensure!(
        problems.is_empty(),
        "the schema is not compatible with subject {subject:?}: change it, or the level in `quipu schema config`"
    );
    if registry.version(subject, None).await?.is_none() {
        eprintln!("warning: subject {subject:?} has no version to compare with");
    }
    Ok(writeln!(stdout(), "compatible")?)
}

async fn list(args: ListArgs) -> Result<()> {
    let registry = open(&args.connect).await?;
    let versions = match args.subject.as_deref() {
        None if !args.all => registry.subjects().await?,
        subject => registry.versions(subject).await?,
    };
    if let Some(subject) = args.subject.filter(|_| versions.is_empty()) {
        bail!(missing(&subject, None));
    }
    Ok(print::list(&versions, args.json)?)
}

async fn show(args: ShowArgs) -> Result<()> {
    let registry = open(&args.connect).await?;
    let version = if let Some(id) = args.id {
        let found = registry.by_id(id).await?;
        found.with_context(|| {
            format!("the registry has no schema {id}: see `quipu schema list --all`")
        })?
    } else {
        let subject = args.subject.unwrap_or_default();
        let found = registry.version(&subject, args.version).await?;
        found.with_context(|| missing(&subject, args.version))?
    };
    Ok(print::schema(&version, args.json)?)
}

async fn configure(args: ConfigArgs) -> Result<()> {
    let (registry, subject) = (open(&args.connect).await?, args.subject.as_deref());
    let removal = args.reset.then_some("");
    let mode = args.mode.as_deref().or(removal).map(str::to_uppercase);
    // The level can change only while the mode allows it.
    let locks = mode.as_deref() == Some("READONLY");
    if let Some(mode) = mode.as_deref().filter(|_| !locks) {
        registry.set_mode(subject, mode).await?;
    }
    if let Some(level) = args.compatibility.map(Level::name).or(removal) {
        registry.set_compatibility(subject, level).await?;
    }
    let settings = match locks {
        true => registry.set_mode(subject, "READONLY").await?,
        false => registry.settings(subject).await?,
    };
    let (level, mode) = (settings.compatibility, settings.mode);
    match args.json {
        true => writeln!(
            stdout(),
            "{}",
            json!({"compatibility": level, "mode": mode})
        )?,
        false => writeln!(stdout(), "compatibility: {level}\nmode: {mode}")?,
    }
    Ok(())
}

async fn delete(args: DeleteArgs) -> Result<()> {
    let (registry, subject) = (open(&args.connect).await?, args.subject.as_str());
    let mut selected = registry.versions(Some(subject)).await?;
    selected.retain(|it| args.version.is_none_or(|number| number == it.version));
    selected.retain(|it| args.permanent || !it.is_deleted);
    ensure!(!selected.is_empty(), missing(subject, args.version));
    let describe = |numbers: &[u32]| format!("versions {numbers:?} of subject {}", escape(subject));
    let seen: Vec<_> = selected.iter().map(|it| it.version).collect();
    if args.approve.dry_run {
        let verb = if args.permanent { "erase" } else { "delete" };
        return Ok(writeln!(stdout(), "would {verb} {}", describe(&seen))?);
    }
    if !args.permanent {
        name_cluster();
        let deleted = registry.delete(subject, args.version).await?;
        return Ok(writeln!(stdout(), "deleted {}", describe(&deleted))?);
    }
    args.approve.ask(&format!(
        "Erase {}? Their records cannot be decoded afterwards.",
        describe(&seen)
    ))?;
    // One at a time, because the answer does not cover a version that was added since.
    for it in selected.iter().rev().filter(|it| !it.is_deleted) {
        registry.delete(subject, Some(it.version)).await?;
    }
    for &number in seen.iter().rev() {
        registry.erase(subject, Some(number)).await?;
    }
    Ok(writeln!(stdout(), "erased {}", describe(&seen))?)
}
