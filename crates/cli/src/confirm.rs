//! Confirmation of commands that delete or discard data.

use std::io::{IsTerminal, stdin};

use anyhow::{Result, ensure};
use clap::Args;

use crate::connect::ConnectArgs;

/// Names the cluster before a command deletes something, if a profile has selected it. Neither the
/// command line nor the variables need to show that.
pub(crate) fn name_cluster() {
    if let Some(connect) = ConnectArgs::connected().filter(|it| it.profile.is_some()) {
        eprintln!("cluster: {}", connect.cluster_name());
    }
}

#[derive(Debug, Args)]
pub(crate) struct ConfirmArgs {
    /// Do not ask for confirmation. Without a terminal, the command never asks
    #[arg(long, short)]
    yes: bool,
}

impl ConfirmArgs {
    /// Asks for confirmation if standard input is a terminal. Connect first, so that the question
    /// names the cluster.
    ///
    /// # Errors
    /// Returns an error if the answer is not yes.
    pub(crate) fn ask(&self, question: &str) -> Result<()> {
        if self.yes || !stdin().is_terminal() {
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
        ensure!(
            self.yes || stdin().is_terminal(),
            "nothing was changed: add --yes to confirm this"
        );
        ConfirmArgs { yes: self.yes }.ask(question)
    }
}
