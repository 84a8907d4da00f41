//! Confirmation of commands that delete or discard data.

use std::io::{IsTerminal, stdin};

use anyhow::{Result, ensure};
use clap::Args;
use quipu_client::Client;

use crate::connect::ConnectArgs;

/// Names the cluster before a command deletes something, if a profile has selected it. Neither the
/// command line nor the variables need to show that.
pub(crate) fn name_cluster() {
    if let Some(connect) = ConnectArgs::connected().filter(|it| it.profile.is_some()) {
        eprintln!("cluster: {}", connect.cluster_name());
    }
}

/// A topic as the user has seen it. Requests name a topic, and would reach its successor too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SeenTopic {
    pub(crate) name: String,
    pub(crate) id: String,
}

impl SeenTopic {
    async fn read(client: &Client, name: &str) -> Result<Self> {
        let topic = client.admin().describe_topic(name).await?.topic;
        Ok(Self {
            name: name.to_owned(),
            id: topic.unwrap_or_default().id,
        })
    }

    /// Fails if the topic was deleted, even if another one has its name.
    pub(crate) async fn check(&self, client: &Client) -> Result<()> {
        ensure!(
            Self::read(client, &self.name).await? == *self,
            "topic {} was deleted and created again in the meantime, and is left as it is: run the command again",
            self.name
        );
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation. Without a terminal, the command never asks
    #[arg(long, short)]
    yes: bool,
}

impl ConfirmArgs {
    fn asks(&self) -> bool {
        !self.yes && stdin().is_terminal()
    }

    /// Fails unless a person or `--yes` can confirm a deletion that reaches far.
    pub(crate) fn require_answer(&self) -> Result<()> {
        ensure!(
            self.yes || stdin().is_terminal(),
            "nothing was changed: add --yes to confirm this"
        );
        Ok(())
    }

    /// Like [`Self::ask`], for data of a topic. The answer does not apply to its successor.
    pub(crate) async fn ask_about(
        &self,
        client: &Client,
        topic: &str,
        question: &str,
    ) -> Result<()> {
        if !self.asks() {
            return self.ask(question);
        }
        let seen = SeenTopic::read(client, topic).await?;
        self.ask(question)?;
        seen.check(client).await
    }

    /// Asks for confirmation if standard input is a terminal. Connect first, so that the question
    /// names the cluster.
    ///
    /// # Errors
    /// Returns an error if the answer is not yes.
    pub(crate) fn ask(&self, question: &str) -> Result<()> {
        if !self.asks() {
            name_cluster();
            return Ok(());
        }
        if let Some(connect) = ConnectArgs::connected() {
            eprintln!("cluster: {}", connect.cluster_name());
        }
        eprint!("{question} [y/N] ");
        let mut answer = String::new();
        stdin().read_line(&mut answer)?;
        let is_yes = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
        ensure!(is_yes, "not confirmed: nothing was changed");
        Ok(())
    }
}

/// The confirmation of a plan that the command has printed. A script must give it too.
#[derive(Debug, Args)]
pub(crate) struct ApproveArgs {
    /// Do not ask for confirmation if records can be lost. Without a terminal, this is required
    /// then
    #[arg(long, short)]
    yes: bool,
    /// Print what would happen, and change nothing
    #[arg(long, conflicts_with = "yes")]
    pub(crate) dry_run: bool,
}

impl ApproveArgs {
    /// Returns whether the command line has the confirmation.
    pub(crate) fn is_given(&self) -> bool {
        self.yes
    }

    pub(crate) fn ask(&self, question: &str) -> Result<()> {
        let confirm = ConfirmArgs { yes: self.yes };
        confirm.require_answer()?;
        confirm.ask(question)
    }
}
