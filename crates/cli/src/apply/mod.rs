//! `quipu apply`.

mod acls;
mod catalog;
mod entry;
mod file;
mod lockout;
mod plan;
mod queues;
mod quotas;
mod schemas;
mod scope;
mod topics;

use std::{collections::BTreeSet, io::Write, path::PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use quipu_client::Client;
use quipu_model::TopicName;

use self::{catalog::Catalog, file::Wanted, plan::Plan, queues::Queues, topics::WantedTopic};
use crate::{confirm::ApproveArgs, connect::ConnectArgs, files, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu apply cluster.toml --dry-run
  quipu apply cluster.toml
  quipu apply cluster.toml --prune --yes")]
pub(crate) struct ApplyArgs {
    /// A TOML file with the tables topic, queue, schema, acl and quota, or - for standard input:
    /// see docs/apply.md
    file: PathBuf,
    /// Delete all that the file lacks, within the limits of its last table, prune
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: ApplyArgs) -> Result<()> {
    let path = || args.file.display().to_string();
    let mut fields = entry::parse(&files::read(&args.file)?).with_context(path)?;
    resolve_topics(&mut fields, &args.connect)
        .await
        .with_context(path)?;
    let mut wanted = Wanted::read(fields, args.prune).with_context(path)?;
    for schema in &mut wanted.schemas {
        schema.locate(&args.file);
    }
    let client = args.connect.connect().await?;
    let planning = || make_plan(&client, &args.connect, &wanted);
    let mut plan = planning().await.with_context(path)?;
    plan.review(&client, args.approve.is_given())
        .await
        .with_context(path)?;
    // A closed pipe ends other commands with success. Here it would hide that nothing happened.
    writeln!(stdout(), "cluster: {}\n{plan}", args.connect.cluster_name())
        .map_err(|error| anyhow!("cannot print the plan, so nothing was changed: {error}"))?;
    if args.approve.dry_run {
        plan.warn(&client).await;
        if !plan.is_empty() {
            eprintln!("nothing was changed");
        }
        return Ok(());
    }
    if plan.is_destructive() {
        args.approve.ask("This plan deletes data. Apply it?")?;
        // An answer can take minutes, in which a topic can be replaced or get a queue.
        ensure!(
            args.approve.is_given() || planning().await.with_context(path)?.has_steps_of(&plan),
            "the cluster has changed since the plan was made, so nothing was changed: run the command again"
        );
    }
    plan.execute(&client).await?;
    if !plan.is_empty() {
        writeln!(stdout(), "applied")?;
    }
    Ok(())
}

/// Lets a queue name the stream or the AMQP queue whose topic it reads. A file without such a name
/// is checked before any connection.
async fn resolve_topics(fields: &mut [entry::Field], connect: &ConnectArgs) -> Result<()> {
    let queues = fields.iter_mut().filter(|it| it.key == "queue");
    let mut names: Vec<_> = queues.flat_map(|it| it.texts_mut("topic")).collect();
    names.retain(|it| TopicName::new(it).is_err());
    if names.is_empty() {
        return Ok(());
    }
    let operations = connect.connect().await?.operations();
    for name in names {
        match operations.resolve_topic(name).await {
            // The check of the file reports it with its line.
            Err(error) if error.is_unknown_resource() => {}
            resolved => *name = resolved?,
        }
    }
    Ok(())
}

/// New ACLs come first and old ones go last, because the other steps can need either.
async fn make_plan(client: &Client, connect: &ConnectArgs, wanted: &Wanted) -> Result<Plan> {
    let (mut plan, scope) = (Plan::default(), &wanted.scope);
    let mut acls_before = BTreeSet::new();
    if !wanted.acls.is_empty() {
        let listed = client.access().list_acls().await;
        acls_before.extend(listed.context("cannot read the ACLs")?);
    }
    let mut acls_after = wanted.acls.clone();
    if !scope.acls {
        acls_after.extend(acls_before.iter().cloned());
    }
    lockout::check(client, connect, &acls_before, &acls_after).await?;
    acls::plan_creations(&acls_before, &acls_after, &mut plan);
    // A topic can require its schemas.
    schemas::plan(client, &wanted.schemas, &mut plan).await?;

    let catalog = Catalog::read(client).await?;
    // A queue owns the topic with its name only if it creates it, so it goes first.
    let owning = wanted.queues.iter();
    let owning = owning.filter(|it| it.topic.as_str() == it.group.as_str());
    let owned: BTreeSet<&str> = owning.map(|it| it.topic.as_str()).collect();
    let tables = wanted.topics.iter();
    let (after_queues, logs): (Vec<&WantedTopic>, Vec<&WantedTopic>) =
        tables.partition(|it| owned.contains(it.name.as_str()));
    for topic in logs {
        topic.plan(&catalog, &mut plan)?;
    }
    let mut queues = Queues::read(client, &wanted.queues, scope).await?;
    let earlier_dead_letters = queues.dead_letter_topics();
    queues.plan(&wanted.queues, &after_queues, &catalog, &mut plan)?;
    for topic in after_queues {
        topic.plan_after_queue(&catalog, &mut plan)?;
    }
    queues.prune(&wanted.queues, scope, &catalog, &mut plan);
    let of_queues = wanted.queues.iter().map(|it| it.topic.as_str());
    let declared = wanted.topics.iter().map(|it| it.name.as_str());
    let (declared, in_use) = (declared.chain(of_queues).collect(), queues.topics_in_use());
    let undeclared = topics::undeclared(&declared, &scope.later_topics, &catalog);
    topics::check_dead_letters(&undeclared, &earlier_dead_letters, &in_use)?;
    if !scope.topics.is_empty() {
        queues.check_dead_letter_topics_are_visible()?;
        topics::prune(&undeclared, &in_use, &catalog, &mut plan);
    }
    if plan.deletes_topics() {
        topics::check_deletion_is_enabled(client).await?;
    }
    quotas::plan(client, &wanted.quotas, scope.quotas, &mut plan).await?;
    acls::plan_deletions(&acls_before, &acls_after, &mut plan);
    Ok(plan)
}
