//! `quipu mirror promote` and `failover`, which make mirrored topics writable.

use anyhow::{Result, bail};
use clap::Args;
use futures::FutureExt;
use quipu_client::{
    Change,
    operations::{
        Operations,
        mirrors::{MirrorAction, MirrorState, MirrorStatus, MirroredTopicStatus, PromotionReview},
    },
};
use quipu_notation::mirrors::{self, Lag};

use super::{
    change::Selection,
    review,
    watch::{self, Pending},
};
use crate::{confirm::ApproveArgs, table, units};

/// A partition reports no lag until its source has been silent for this long.
const MIN_LAG_SECONDS: f64 = 2.0;
const DRY_RUN_HELP: &str =
    "Only list what will not continue as it was. Fails if something blocks the promotion";
const YES_HELP: &str = "Do not ask for confirmation if finished messages are repeated. Without a terminal, this is required then";

#[derive(Debug, Args)]
#[command(mut_arg("dry_run", |it| it.help(DRY_RUN_HELP)))]
#[command(mut_arg("yes", |it| it.help(YES_HELP)))]
pub(super) struct PromoteArgs {
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    switch: SwitchArgs,
}

#[derive(Debug, Args)]
struct SwitchArgs {
    /// Do not wait until the topics are writable
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
pub(super) struct FailoverArgs {
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    switch: SwitchArgs,
}

pub(super) async fn promote(args: &PromoteArgs) -> Result<()> {
    let selection = &args.switch.selection;
    let client = selection.connect.connect().await?;
    let operations = client.operations();
    if args.approve.dry_run {
        return review::dry_run(&operations, selection).await;
    }
    let before = review::show(&operations, selection, &PromotionReview::default()).await;
    let request = selection.change(MirrorAction::Promote);
    let change = Change::promote_mirror(&selection.name, selection.topics.clone());
    (args
        .approve
        .guard(&client, change, operations.change_mirror(&request)))
    .await?;
    let mut cancel = format!("quipu mirror resume {}", selection.name);
    cancel.extend(selection.topics.iter().map(|it| format!(" --topic {it}")));
    let remains = format!(
        "the promotion stays armed, and takes effect for good once the source is quiet: cancel it with `{cancel}`"
    );
    if args.switch.no_wait && !selection.json {
        eprintln!("{remains}");
    }
    watch::interruptible(follow(&operations, &args.switch, &remains), &remains).await?;
    if args.switch.no_wait {
        return Ok(());
    }
    // The promotion can have waited for long.
    let reviewing = review::show(&operations, selection, &before).map(|_| Ok(()));
    watch::interruptible(reviewing, "the promotion is complete").await
}

pub(super) async fn failover(args: &FailoverArgs) -> Result<()> {
    let selection = &args.switch.selection;
    let operations = selection.connect.connect().await?.operations();
    if !args.approve.is_given() {
        let mirror = operations.mirror(&selection.name).await?;
        let mut topics = selection.topics(&mirror)?;
        topics.retain(|it| it.state() != MirrorState::Promoted);
        if args.approve.dry_run {
            return selection.report(
                &mirror,
                &format!("{}\nnothing was changed", losses(&mirror, &topics)),
            );
        }
        eprintln!("{}", losses(&mirror, &topics));
    }
    args.approve.ask(&format!(
        "End the copy of {} for good?",
        selection.subject()
    ))?;
    let remains = format!(
        "the failover continues, and cannot be cancelled: see `quipu mirror status {}`",
        selection.name
    );
    let switching = async {
        let request = selection.change(MirrorAction::Failover);
        operations.change_mirror(&request).await?;
        follow(&operations, &args.switch, &remains).await
    };
    watch::interruptible(switching, &remains).await
}

/// Reports the end of a promotion or a failover that has started.
async fn follow(operations: &Operations, args: &SwitchArgs, remains: &str) -> Result<()> {
    let selection = &args.selection;
    let (name, subject) = (&selection.name, selection.subject());
    if args.no_wait {
        return selection.report(
            &operations.mirror(name).await?,
            &format!("started: see `quipu mirror status {name}`"),
        );
    }
    let limit = selection.connect.timeout;
    let mirror = watch::until_done(operations, name, (limit, remains), &mut |it| {
        pending(selection, it)
    })
    .await?;
    let mut failed_over = selection.topics(&mirror)?;
    failed_over.retain(|it| it.is_failover);
    let mut lines = vec![format!(
        "promoted {subject}: start the clients with this cluster's addresses"
    )];
    if !failed_over.is_empty() {
        lines.push(losses(&mirror, &failed_over));
    }
    let findings = mirrors::findings(&mirror);
    lines.extend(
        findings
            .iter()
            .map(|it| format!("problem: {}", table::escape(it))),
    );
    selection.report(&mirror, &lines.join("\n"))
}

fn pending(selection: &Selection, mirror: &MirrorStatus) -> Result<Option<Pending>> {
    let topics = selection.topics(mirror)?;
    let mut causes = mirrors::findings(mirror);
    let mut promoted = 0;
    for topic in &topics {
        let has_failed = topic.partitions.iter().any(|it| !it.failure.is_empty());
        match topic.state() {
            MirrorState::Promoted => promoted += 1,
            MirrorState::Stopping => {}
            _ if has_failed => bail!(
                "topic {} cannot be promoted: {}",
                topic.name,
                table::escape(&causes.join("; "))
            ),
            MirrorState::Promoting => {}
            _ => bail!("the promotion of topic {} was cancelled", topic.name),
        }
    }
    causes.extend(mirror.waits_for.iter().map(|it| format!("waiting: {it}")));
    let progress = format!("{promoted} of {} topics are writable", topics.len());
    // The last step of a whole mirror opens the schema registry.
    let is_ending = selection.is_whole() && mirror.state() != MirrorState::Promoted;
    Ok((promoted < topics.len() || is_ending).then_some(Pending { progress, causes }))
}

/// Says what a failover of the topics gives up.
fn losses(mirror: &MirrorStatus, topics: &[&MirroredTopicStatus]) -> String {
    let partitions = || topics.iter().flat_map(|it| &it.partitions);
    let lag = Lag::of(partitions());
    let transactions: u64 = partitions().map(|it| u64::from(it.open_transactions)).sum();
    let mut text = format!(
        "records known to be missing: {}\n\
         possibly missing: what the source has received in the {} before the failover\n\
         open transactions that the failover aborts, counted in each partition: {transactions}\n\
         possibly repeated: what queues, share groups and Redis streams have finished",
        lag.records,
        units::format_seconds(lag.seconds.ceil().max(MIN_LAG_SECONDS))
    );
    if lag.unknown_partitions > 0 {
        text += &format!(
            "\npartitions whose lag is unknown, and can be larger: {}",
            lag.unknown_partitions
        );
    }
    let source = mirror.spec.as_ref().and_then(|it| it.source.as_ref());
    if source.is_some_and(|it| !it.registry_url.is_empty()) {
        text += "\nthe newest schemas can be missing: their records cannot be decoded until you import them";
    }
    text
}
