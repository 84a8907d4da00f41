//! `quipu acl`.

mod own_user;
mod selection;

use std::io::Write;

use anyhow::{Result, bail, ensure};
use clap::{Args, Subcommand};
use quipu_client::Access;
use quipu_model::acl::{
    Acl, Operation, PatternType, Permission, Principal, ResourceType, WILDCARD,
};
use serde_json::{Value, json};

use self::selection::Selection;
pub(crate) use self::{own_user::own_user, selection::parse_pattern};
use crate::{
    confirm::name_cluster, connect::ConnectArgs, existing::IfNotExists, table, terminal::stdout,
    values::parse_principal,
};

/// So many ACLs always fit into a request.
const MAX_REVIEWED_ACLS: usize = 1000;

#[derive(Debug, Args)]
pub(crate) struct AclArgs {
    #[command(subcommand)]
    command: AclCommand,
}

#[derive(Debug, Subcommand)]
enum AclCommand {
    /// Allow a user or a role operations on resources
    #[command(after_help = "\
Examples:
  quipu acl allow billing --read --write --topic 'orders.*'
  quipu acl allow billing --read --group billing
  quipu acl allow billing --write --transactional-id 'billing-*'
  quipu acl allow Role:monitoring --describe --cluster")]
    Allow(NewAcls),
    /// Deny operations, even if other ACLs allow them
    #[command(after_help = "\
Examples:
  quipu acl deny billing --all --topic orders.internal")]
    Deny(NewAcls),
    /// Remove the ACLs that `allow` created with the same arguments
    #[command(after_help = "\
Examples:
  quipu acl remove billing --write --topic 'orders.*'
  quipu acl remove billing --deny --all --topic orders.internal")]
    Remove {
        /// Remove the ACLs that `deny` created instead
        #[arg(long)]
        deny: bool,
        #[command(flatten)]
        request: Request,
    },
    /// Show whether operations are allowed, and which ACL decides. The exit status is 0 only if all
    /// are allowed
    #[command(after_help = "\
Examples:
  quipu acl check billing --write --topic orders.eu")]
    Check(Request),
    /// List ACLs
    #[command(after_help = "\
Examples:
  quipu acl list
  quipu acl list Role:monitoring --json")]
    List {
        /// List only the ACLs that name this user or role
        #[arg(value_parser = parse_principal)]
        principal: Option<Principal>,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

#[derive(Debug, Args)]
struct Request {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Debug, Args)]
struct NewAcls {
    #[command(flatten)]
    request: Request,
    // An existing ACL never changes and is no error, so the option needs no code.
    #[command(flatten)]
    _existing: IfNotExists,
}

pub(crate) async fn run(args: AclArgs) -> Result<()> {
    match args.command {
        AclCommand::Allow(new) => create(&new.request, Permission::Allow).await,
        AclCommand::Deny(new) => create(&new.request, Permission::Deny).await,
        AclCommand::Remove { deny, request } => match deny {
            true => remove(&request, Permission::Deny).await,
            false => remove(&request, Permission::Allow).await,
        },
        AclCommand::Check(request) => check(&request).await,
        AclCommand::List {
            principal,
            json,
            connect,
        } => {
            let access = connect.connect().await?.access();
            let mut acls = access.list_acls().await?;
            acls.retain(|acl| principal.as_ref().is_none_or(|it| *it == acl.principal));
            print_warnings(&access, &acls).await;
            print_acls(&acls, json)
        }
    }
}

/// A failed review only leaves the warnings out.
pub(crate) async fn print_warnings(access: &Access, acls: &[Acl]) {
    for part in acls.chunks(MAX_REVIEWED_ACLS) {
        for warning in access.review_acls(part).await.unwrap_or_default() {
            eprintln!("warning: {warning}");
        }
    }
}

async fn create(request: &Request, permission: Permission) -> Result<()> {
    let acls = request.selection.acls(permission)?;
    let access = request.connect.connect().await?.access();
    access.create_acls(&acls).await?;
    print_warnings(&access, &acls).await;
    for acl in acls {
        writeln!(stdout(), "created: {acl}")?;
    }
    Ok(())
}

async fn remove(request: &Request, permission: Permission) -> Result<()> {
    let acls = request.selection.acls(permission)?;
    let access = request.connect.connect().await?.access();
    name_cluster();
    let removed = access.delete_acls(&acls).await?;
    for acl in &removed {
        writeln!(stdout(), "removed: {acl}")?;
    }
    if let Some(missing) = acls.iter().find(|acl| !removed.contains(acl)) {
        bail!("the ACL `{missing}` does not exist: see `quipu acl list`");
    }
    Ok(())
}

async fn check(request: &Request) -> Result<()> {
    let asked = request.selection.acls(Permission::Allow)?;
    let is_single = |it: &Acl| {
        it.pattern_type == PatternType::Literal
            && it.name != WILDCARD
            && it.operation != Operation::All
    };
    ensure!(
        asked.iter().all(is_single),
        "* and --all cannot be checked: name each resource and operation"
    );
    let access = request.connect.connect().await?.access();
    let mut refusals = 0;
    for it in &asked {
        let decision = access
            .check(
                &it.principal,
                it.host,
                it.operation,
                it.resource_type,
                &it.name,
            )
            .await?;
        let cause = match decision.acl {
            Some(acl) => acl.to_string(),
            None if decision.allowed => format!("{} is a super user", it.principal),
            None => "no ACL allows it".to_owned(),
        };
        let answer = if decision.allowed {
            "allowed"
        } else {
            "refused"
        };
        writeln!(
            stdout(),
            "{answer}: {:?} on {} ({cause})",
            it.operation,
            resource(it)
        )?;
        refusals += usize::from(!decision.allowed);
    }
    ensure!(
        refusals == 0,
        "{refusals} of {} operation(s) would be refused",
        asked.len()
    );
    Ok(())
}

fn resource(acl: &Acl) -> String {
    match (acl.resource_type, acl.pattern_type) {
        (ResourceType::Cluster, _) => "cluster".to_owned(),
        (kind, PatternType::Literal) => format!("{kind} {}", acl.name),
        (kind, PatternType::Prefixed) => format!("{kind} {}*", acl.name),
    }
}

fn print_acls(acls: &[Acl], json: bool) -> Result<()> {
    if json {
        let acls = acls.iter().map(|acl| {
            json!({
                "principal": acl.principal.as_str(),
                "permission": format!("{:?}", acl.permission),
                "operation": format!("{:?}", acl.operation),
                "resource_type": format!("{:?}", acl.resource_type),
                "pattern_type": format!("{:?}", acl.pattern_type),
                "name": acl.name,
                "host": acl.host,
            })
        });
        return Ok(writeln!(stdout(), "{}", acls.collect::<Value>())?);
    }
    let row = |acl: &Acl| {
        [
            acl.principal.to_string(),
            format!("{:?}", acl.permission),
            format!("{:?}", acl.operation),
            resource(acl),
            acl.host
                .map_or(WILDCARD.to_owned(), |host| host.to_string()),
        ]
    };
    let rows: Vec<_> = acls.iter().map(row).collect();
    let headings = ["PRINCIPAL", "PERMISSION", "OPERATION", "RESOURCE", "HOST"];
    Ok(table::write(&mut stdout(), headings, &rows)?)
}
