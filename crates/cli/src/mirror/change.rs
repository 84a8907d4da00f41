//! `quipu mirror pause`, `resume` and `delete`, and the selection of topics.

use std::io::Write;

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::operations::mirrors::{
    MirrorAccess, MirrorAction, MirrorChange, MirrorState, MirrorStatus, MirroredTopicStatus,
    ReconfigureMirrorRequest,
};
use quipu_notation::mirrors;

use super::source::{SourceArgs, parse_rate};
use crate::{confirm::ConfirmArgs, connect::ConnectArgs, terminal::stdout};

// A mirror, or some of its topics.
#[derive(Debug, Args)]
pub(super) struct Selection {
    /// The name of the mirror
    pub(super) name: String,
    /// Only this topic; repeatable
    #[arg(long = "topic", value_name = "NAME")]
    pub(super) topics: Vec<String>,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) connect: ConnectArgs,
}

impl Selection {
    pub(super) fn change(&self, action: MirrorAction) -> MirrorChange {
        MirrorChange {
            name: self.name.clone(),
            action: action.into(),
            topics: self.topics.clone(),
            ..MirrorChange::default()
        }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.topics.is_empty()
    }

    pub(super) fn topics<'a>(
        &self,
        mirror: &'a MirrorStatus,
    ) -> Result<Vec<&'a MirroredTopicStatus>> {
        let has_all = self
            .topics
            .iter()
            .all(|name| mirror.topics.iter().any(|it| it.name == *name));
        ensure!(
            !mirror.has_hidden_topics() || has_all && !self.is_whole(),
            "cannot check mirror {}: {}",
            self.name,
            MirrorStatus::HIDDEN_TOPICS
        );
        for name in &self.topics {
            ensure!(
                mirror.topics.iter().any(|it| it.name == *name),
                "mirror {0} has no topic {name:?}: see `quipu mirror status {0}`",
                self.name
            );
        }
        let topics = mirror.topics.iter();
        Ok(topics
            .filter(|it| self.is_whole() || self.topics.contains(&it.name))
            .collect())
    }

    pub(super) fn subject(&self) -> String {
        match self.is_whole() {
            true => format!("mirror {}", self.name),
            false => format!("{} of mirror {}", self.topics.join(", "), self.name),
        }
    }

    /// Prints the text, or the mirror as JSON.
    pub(super) fn report(&self, mirror: &MirrorStatus, text: &str) -> Result<()> {
        match self.json {
            true => Ok(writeln!(stdout(), "{}", mirrors::to_json(mirror))?),
            false => Ok(writeln!(stdout(), "{text}")?),
        }
    }

    async fn apply(&self, change: MirrorChange, verb: &str) -> Result<()> {
        let operations = self.connect.connect().await?.operations();
        let mirror = operations.change_mirror(&change).await?;
        self.report(&mirror, &format!("{verb} {}", self.subject()))
    }
}

pub(super) async fn pause(args: &Selection) -> Result<()> {
    args.apply(args.change(MirrorAction::Pause), "paused").await
}

#[derive(Debug, Args)]
pub(super) struct ResumeArgs {
    /// Continue if the source has deleted records before they were copied. It applies to the whole
    /// mirror, until --skip-deleted=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    skip_deleted: Option<bool>,
    /// The most bytes per second for the whole mirror, or `none`
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Replace the pattern of the topics to copy
    #[arg(long = "topics", value_name = "REGEX")]
    pattern: Option<String>,
    /// Replace the pattern of the topics to leave out. '' matches none
    #[arg(long, value_name = "REGEX")]
    exclude_topics: Option<String>,
    /// Delete the copies of the topics that the new patterns leave out. The source keeps its own
    #[arg(long)]
    delete_topics: bool,
    /// Replace the pattern of the groups whose offsets follow
    #[arg(long, value_name = "REGEX")]
    groups: Option<String>,
    /// Copy the ACLs. With --acls=false, those that were copied stay as they are
    #[arg(long, value_name = "BOOL", num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = "true")]
    acls: Option<bool>,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
}

pub(super) async fn resume(args: &ResumeArgs) -> Result<()> {
    let mut source = args.source.read()?;
    let access = Some(args.source.access()).filter(|it| *it != MirrorAccess::default());
    let request = ReconfigureMirrorRequest {
        topics: args.pattern.clone(),
        excluded_topics: args.exclude_topics.clone(),
        groups: args.groups.clone(),
        copies_acls: args.acls,
        // A login with a password can change in a cluster that lacks this call.
        source: source.take_if(|_| access.is_some()),
        access,
        ..ReconfigureMirrorRequest::default()
    };
    if request != ReconfigureMirrorRequest::default() {
        let request = ReconfigureMirrorRequest {
            name: args.selection.name.clone(),
            deletes_topics: args.delete_topics,
            ..request
        };
        let operations = args.selection.connect.connect().await?.operations();
        operations.reconfigure_mirror(&request).await?;
    }
    let change = MirrorChange {
        source,
        skips_deleted: args.skip_deleted,
        bytes_per_second: args.rate,
        ..args.selection.change(MirrorAction::Resume)
    };
    args.selection.apply(change, "resumed").await
}

#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// The name of the mirror
    name: String,
    /// Delete the topics that are not promoted, with their records. The source keeps its own
    #[arg(long)]
    delete_topics: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(super) async fn delete(args: &DeleteArgs) -> Result<()> {
    let name = &args.name;
    let operations = args.connect.connect().await?.operations();
    let topics = operations.mirror(name).await?.topics;
    if args.delete_topics {
        let count = topics
            .iter()
            .filter(|it| it.state() != MirrorState::Promoted)
            .count();
        args.confirm.ask(&format!(
            "Delete mirror {name} and {count} of its topics, with their records?"
        ))?;
    }
    let change = MirrorChange {
        name: name.clone(),
        action: MirrorAction::Delete.into(),
        deletes_topics: args.delete_topics,
        ..MirrorChange::default()
    };
    operations.change_mirror(&change).await?;
    Ok(writeln!(stdout(), "deleted mirror {name}")?)
}
